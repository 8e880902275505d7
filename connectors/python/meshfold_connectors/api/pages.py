"""Static file serving for the HTTP API.

Symbolic links are followed only within the served folder, so a request can never read a file outside it.
Hidden files and folders are not served.
"""

import asyncio
import contextlib
import os
from collections.abc import Collection, Sequence
from http import HTTPStatus
from pathlib import Path

from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.responses import FileResponse, Response
from starlette.staticfiles import StaticFiles
from starlette.types import Receive, Scope, Send

from meshfold_connectors.allowed_path import AllowedPath
from meshfold_core.browser_checks import host_name, is_ip_address, is_loopback, page_headers
from meshfold_core.errors import MeshfoldError
from meshfold_core.folder import Folder, open_to_read

__all__ = ("Pages",)


class Pages(StaticFiles):
    """Serves a folder. A link is followed only within it, and the folder itself is checked for each request.

    :param names: the host names of the server. None allows any
    :param origins: the origins that may show a page in a frame. Their host names are allowed, too
    :raises OSError, MeshfoldError: if the folder cannot be used
    """

    def __init__(self, folder: AllowedPath, names: Collection[str] | None, origins: Sequence[str]) -> None:
        super().__init__(html=True)
        self._folder = folder
        listed = [origin for origin in origins if origin != "*"]
        hosts = (host_name(origin.partition("://")[2]) for origin in listed)
        self._names = None if names is None else {*names, *hosts} - {""}
        self._headers = page_headers(framed_by=listed)
        Folder(folder.folder()).close()

    def lookup_path(self, path: str) -> tuple[str, os.stat_result | None]:
        """Return the path without links, and its status.

        That is None if it is missing, hidden or outside the folder.
        """
        with contextlib.suppress(OSError, ValueError, MeshfoldError):
            root = self._folder.folder()
            real = Path(os.path.realpath(root / path))
            # `relative_to` raises for a path outside the folder.
            if not any(part.startswith(".") for part in (*Path(path).parts, *real.relative_to(root).parts)):
                with Folder(real.parent) as parent:
                    return str(real), parent.status(real.name)
        return "", None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        host = host_name(Headers(scope=scope).get("host", ""))
        # DNS rebinding needs a name, so every address is safe.
        if self._names is None or host in self._names or is_loopback(host) or is_ip_address(host):
            response = await self.get_response(self.get_path(scope), scope)
        else:
            advice = "Open this page by the server's address, or add its origin to the setting `origins`."
            response = Response(advice, HTTPStatus.FORBIDDEN, media_type="text/plain")
        response.headers.update(self._headers)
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
