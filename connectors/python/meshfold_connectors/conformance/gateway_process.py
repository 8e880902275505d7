"""The gateway subprocess that a conformance test kills.

The test sends its import path and a connector factory to standard input, both pickled.
"""

import asyncio
import pickle
import sys

from meshfold_connectors.conformance.harness import WAIT_S, declare
from meshfold_mesh.node import Node

__all__ = ()


async def _main() -> None:
    sys.path[:] = pickle.load(sys.stdin.buffer)
    connector = pickle.load(sys.stdin.buffer)()
    async with Node.open("gateway", context=sys.argv[1]) as node:
        await declare(node, connector).ready(WAIT_S)
        sys.stdout.write("connected\n")
        sys.stdout.flush()
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_main())
