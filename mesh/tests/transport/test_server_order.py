"""A node connects to the server on its own machine first."""

import socket

import pytest

from meshfold_mesh.transport.server_order import local_first


@pytest.mark.parametrize("by_name", [False, True])
def test_the_server_of_this_machine_is_first(by_name: bool) -> None:
    own = f"nats://{socket.gethostname() if by_name else '127.0.0.1'}:4222"
    urls = ["nats://elsewhere.invalid:4222", "nats://[", own, "tls://far.invalid"]
    for _ in range(20):
        assert (order := local_first(urls))[0] == own and sorted(order) == sorted(urls)
