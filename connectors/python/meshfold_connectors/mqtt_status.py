"""The topic on which an MQTT sink says whether it is connected.

After a failover, the broker can publish the will of the old node later than the `online` of the new one. So
a sink subscribes to its own status, and corrects it.
"""

import asyncio
import contextlib
from typing import Final

from meshfold_connectors.messages import has_placeholder
from meshfold_connectors.mqtt_connection import MqttConnection
from meshfold_core.errors import ConfigError
from meshfold_core.model.problems import Problems

__all__ = ("StatusTopic",)

ONLINE: Final = b"online"
OFFLINE: Final = b"offline"
#: Seconds that a stopping sink waits for the broker, before it leaves `offline` to its will.
OFFLINE_S: Final = 1.0


class StatusTopic:
    """The methods that use a connection raise `OSError` if it is lost.

    :param data_topic: the topic of the sink's events
    :raises ConfigError: if the topic is invalid
    """

    def __init__(self, topic: str, data_topic: str) -> None:
        if topic in ("", data_topic) or has_placeholder(topic) or not {"+", "#"}.isdisjoint(topic):
            raise ConfigError(
                f"status_topic cannot be {topic!r:.100}",
                fix="use a topic of its own, without wildcards and placeholders",
                item="status_topic",
            )
        self._topic = topic

    async def connect(self, connection: MqttConnection, problems: Problems) -> None:
        """Connect with a will, and publish `online`. Raises `ConfigError` if the broker rejects that."""
        connection.set_will(self._topic, OFFLINE)
        await connection.connect()
        await self._publish(connection, ONLINE)
        _, number = connection.client.subscribe(self._topic)
        await connection.until(lambda: number in connection.answers)
        if any(code.is_failure for code in connection.answers[number or 0]):
            text = f"it may not read {self._topic}, so it cannot correct a late `offline` of another node"
            problems.report("status subscription", text, fix="allow it to subscribe", severity="warning")
        else:
            problems.clear("status subscription")

    async def correct(self, connection: MqttConnection) -> None:
        """Publish `online` again if something else has replaced it."""
        is_replaced = bool(connection.messages) and connection.messages[-1].payload != ONLINE
        connection.messages.clear()
        if is_replaced:
            await self._publish(connection, ONLINE)

    async def end(self, connection: MqttConnection) -> None:
        """Publish `offline`. The will stays in force unless the broker has acknowledged that."""
        with contextlib.suppress(OSError, ConfigError):
            async with asyncio.timeout(OFFLINE_S):
                await self._publish(connection, OFFLINE)
            connection.has_will = False

    async def _publish(self, connection: MqttConnection, status: bytes) -> None:
        (code,) = await connection.publish([(self._topic, status)], retain=True)
        if code.is_failure:
            fix = "check status_topic and the broker's access rules"
            raise ConfigError(f"the broker rejects {self._topic}: {code}", fix=fix, item="status_topic")
