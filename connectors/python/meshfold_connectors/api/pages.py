"""Static file serving for the HTTP API.

Symbolic links are followed only within the served folder, so a request can never read a file outside it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

from starlette.exceptions import HTTPException
from starlette.responses import FileResponse
from starlette.staticfiles import StaticFiles
from starlette.types import Receive, Scope, Send

from meshfold_connectors.allowed_path import AllowedPath
from meshfold_core.errors import MeshfoldError
from meshfold_core.folder import Folder, open_to_read

__all__ = ("Pages",)


class Pages(StaticFiles):
    """Serves a folder. A link is followed only within it, and the folder itself is checked for each request.

    :raises OSError, MeshfoldError: if the folder cannot be used
    """

    def __init__(self, folder: AllowedPath) -> None:
        super().__init__(html=True)
        self._folder = folder
        Folder(folder.folder()).close()

    def lookup_path(self, path: str) -> tuple[str, os.stat_result | None]:
        """Return the path without links, and its status.

        That is None if it is missing or outside the folder.
        """
        with contextlib.suppress(OSError, ValueError, MeshfoldError):
            root = self._folder.folder()
            real = Path(os.path.realpath(root / path))
            if real.is_relative_to(root):
                with Folder(real.parent) as parent:
                    return str(real), parent.status(real.name)
        return "", None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        response = await self.get_response(self.get_path(scope), scope)
        with contextlib.ExitStack() as held:
            if isinstance(response, FileResponse):
                try:
                    file = held.enter_context(await asyncio.to_thread(open_to_read, Path(response.path)))
                except OSError:
                    raise HTTPException(404) from None
                # The response opens its file by name,
                # and would follow a link that has appeared since the lookup.
                response.path = f"/dev/fd/{file.fileno()}"
            await response(scope, receive, send)
