"""Detects when an MQTT broker has sent all retained messages of a subscription.

MQTT does not mark their end, and a silent connection may be broken. So after a pause in the retained
messages, the client sends a request that has no effect. They are complete if the response arrives first.
"""

import asyncio
from typing import Final

from meshfold_connectors.mqtt_connection import MqttConnection

__all__ = ("RetainedBarrier",)

#: Seconds without a retained message before the request. Some brokers look them up in the background.
PAUSE_S: Final = 1.0
_UNUSED_FILTER: Final = "meshfold/never-subscribed"


class RetainedBarrier:
    """The end of the retained messages on one connection."""

    def __init__(self, connection: MqttConnection) -> None:
        self._connection = connection
        self._now = asyncio.get_running_loop().time
        self._due_at: float | None = None
        #: the id of the request that has no response yet
        self._request: int | None = None
        self._is_request_stale = False

    def postpone(self, *, pause: bool) -> None:
        """Record a message that further retained messages may follow."""
        self._is_request_stale = True
        if pause:
            self._due_at = None

    def poll(self) -> bool:
        """Return whether the retained messages are complete.

        Call it when the subscriptions are granted, and `postpone` was called for all received messages.
        """
        if self._due_at is None:
            self._due_at = self._now() + PAUSE_S
        if self._request is not None and self._connection.answers.pop(self._request, None) is not None:
            self._request = None
            if not self._is_request_stale:
                return True
        if self._request is None and self._now() >= self._due_at:
            self._request = self._connection.client.unsubscribe(_UNUSED_FILTER)[1]
            self._is_request_stale = False
            self._due_at = self._now() + PAUSE_S
        return False
