"""The calls of JetStream for one stream, made by hand."""

from typing import Any

from mesh.tests.support.wire_client import WireClient

__all__ = ("CONFIG", "WireStream", "code")

CONFIG = {"name": "S", "subjects": ["s.>"], "storage": "file", "discard": "new", "num_replicas": 1}


def code(answer: Any) -> int | None:
    """The code of the error in an answer."""
    return int(answer["error"]["err_code"]) if "error" in answer else None


class WireStream:
    """The stream `S` with the subjects `s.>`. Calls return the answer of the broker."""

    def __init__(self, client: WireClient) -> None:
        self.client = client

    async def call(self, what: str, **body: object) -> Any:
        """Make any call."""
        return await self.client.ask(f"$JS.API.{what}", body)

    async def create(self, **settings: object) -> Any:
        """Create the stream."""
        config = CONFIG | settings
        return await self.call(f"STREAM.CREATE.{config['name']}", **config)

    async def fill(self, *subjects: str, data: bytes = b"data") -> None:
        """Store a message on each subject."""
        for subject in subjects:
            assert code(await self.client.ask(subject, data)) is None

    async def state(self, *fields: str, **body: object) -> list[Any]:
        """Return fields of its state."""
        state = (await self.call("STREAM.INFO.S", **body))["state"]
        return [state.get(field) for field in fields]

    async def consume(self, name: str, **settings: object) -> Any:
        """Create a consumer that delivers to `inbox.NAME`."""
        config = {
            "name": name,
            "deliver_subject": f"inbox.{name}",
            "ack_policy": "none",
            "inactive_threshold": 600 * 10**9,
            "num_replicas": 1,
            "mem_storage": True,
        }
        return await self.call(f"CONSUMER.CREATE.S.{name}", stream_name="S", config=config | settings)
