"""The runtime of consumers: handlers, pipelines, sinks and queues on durable routes. See `README.md`."""

__all__ = ()
