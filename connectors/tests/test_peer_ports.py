"""A peer that is killed must find its port free when it starts again."""

from meshfold_connectors.conformance.peers import ServerProcess

#: Linux gives ports from here on to sockets that ask for none, and macOS from a higher one.
FIRST_EPHEMERAL_PORT = 32_768


def test_ports_are_distinct_and_not_ephemeral() -> None:
    ports = {ServerProcess.free_port() for _ in range(20)}
    assert len(ports) == 20
    assert max(ports) < FIRST_EPHEMERAL_PORT
