"""Work queues: a mailbox that runs on one node at a time, with consumers on any node.

Jobs are the events of a durable route. The **host**, which is the node that runs the queue, reads them into a
mailbox as far as it has room. Consumers lease and settle jobs with requests. The host responds only after a
commit, so leases, attempts and acknowledgements survive a takeover, and an acknowledgement is written
atomically with its result.
"""

__all__ = ()
