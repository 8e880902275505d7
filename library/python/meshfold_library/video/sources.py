"""Opens video files, devices and RTSP streams with FFmpeg.

Containers and protocols are restricted, so that an input cannot make FFmpeg open other files or URLs.
"""

import contextlib
import re
import socket
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlsplit

import av

from meshfold_actors.effects import Effects
from meshfold_library.relay import Relay

__all__ = ("open_device", "open_file", "open_stream", "server_of")

#: Playlists are left out, because they name further files and URLs.
_CONTAINERS: Final = "mov,matroska,avi,mpegts,flv,ogg,h264,hevc,mjpeg,jpeg_pipe,gif,yuv4mpegpipe"
#: The decoder rejects larger frames, which would not fit into an event.
_PIXELS_MAX: Final = 22_000_000
_RTSP_PORT: Final = 554
#: The header of a redirect. FFmpeg ignores carriage returns within it.
_LOCATION: Final = re.compile(rb"\r*".join(bytes([letter]) for letter in b"location:"), re.IGNORECASE)


def server_of(url: str) -> tuple[str, int]:
    """Return the host and the port of an RTSP URL.

    :raises ValueError: if the URL is invalid, or contains credentials
    """
    parts = urlsplit(url)
    if parts.scheme != "rtsp" or not parts.hostname or "@" in parts.netloc or re.search(r"[\s\x00]", url):
        raise ValueError("write rtsp://host:port/path, and put the login in user and password")
    return parts.hostname, parts.port or _RTSP_PORT


class _CameraRelay(Relay):
    """Relays to one server, and disables its redirects by renaming the `Location` header."""

    def __init__(self, server: tuple[str, int], timeout_s: float) -> None:
        self._server = server
        super().__init__(timeout_s)

    def destination(self, client: socket.socket) -> tuple[str, int]:
        return self._server

    def editor(self) -> Callable[[bytes], bytes]:
        tail = b""

        def edit(chunk: bytes) -> bytes:
            nonlocal tail
            joined = _LOCATION.sub(lambda header: header[0][:-1] + b"_", tail + chunk)
            edited = joined[len(tail) :]
            tail = joined.replace(b"\r", b"")[-len("location") :]
            return edited

        return edit


@contextlib.contextmanager
def _opened(source: Any, options: dict[str, str], **arguments: Any) -> Generator[Any]:
    limit = {"max_pixels": str(_PIXELS_MAX)}
    with av.open(source, options=options | limit, **arguments) as container:
        if not container.streams.video:
            raise OSError("it has no video")
        container.streams.video[0].codec_context.options = limit
        yield container


@contextlib.contextmanager
def open_file(effects: Effects, path: str) -> Generator[Any]:
    """Open a regular file. Like the next two, it raises `OSError` or `av.FFmpegError`."""
    options = {"format_whitelist": _CONTAINERS, "protocol_whitelist": "none"}
    with effects.open_file(path) as file, _opened(file, options) as container:
        yield container


def open_device(path: Path, mode: dict[str, str], timeout_s: float) -> contextlib.AbstractContextManager[Any]:
    """Open a camera of Video4Linux."""
    return _opened(str(path), mode, format="v4l2", timeout=timeout_s)


@contextlib.contextmanager
def open_stream(url: str, user: str, password: Callable[[], str], timeout_s: float) -> Generator[Any]:
    """Open an RTSP stream over TCP."""
    with contextlib.closing(_CameraRelay(server_of(url), timeout_s)) as relay:
        login = f"{quote(user, safe='')}:{quote(password(), safe='')}@" if user else ""
        local = urlsplit(url)._replace(netloc=f"{login}127.0.0.1:{relay.port}").geturl()
        options = {"rtsp_transport": "tcp", "allowed_media_types": "video", "protocol_whitelist": "tcp"}
        with _opened(local, options, format="rtsp", timeout=timeout_s) as container:
            yield container
