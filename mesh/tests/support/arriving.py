"""A route, and a check that its events arrive."""

from mesh.tests.support.waiting import until
from meshfold.core import Schema, route
from meshfold.mesh import Node

LEVEL = route("edge", "tank", "level", schema=Schema.int())


async def arrives(owner: Node, reader: Node, value: int) -> None:
    """Publish until the reader has the value."""

    def there() -> bool:
        owner.bridge.graph.publish(LEVEL, value)
        latest = reader.bridge.graph.latest(LEVEL)
        return latest is not None and latest.value == value

    await until(there)
