"""Elect a leader among two nodes, and reject the previous leader by its fencing token.

Needs: a running `meshfold up`.
"""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory

import meshfold as mf
from meshfold.consensus import Fence
from meshfold.core.errors import Fenced, NotLeader


async def main(folder: Path) -> None:
    # The protected resource remembers the highest token it has seen, and rejects lower ones.
    line = Fence(folder / "line-7")
    async with mf.Node.open("robot-1") as first, mf.Node.open("robot-2") as second:
        async with first.election("line-7").lead(barrier=[line]) as lease:
            old = lease.token
            leader = await second.election("line-7").leader()
            print("robot-2 sees", leader.leader, "lead")
        async with second.election("line-7").lead(barrier=[line]) as lease:
            print("robot-2 leads with a higher token:", lease.token.number > old.number)
            try:
                line.admit(old)
            except Fenced:
                print("the token of robot-1 is rejected")


with TemporaryDirectory() as folder:
    try:
        asyncio.run(main(Path(folder)))
    except NotLeader:
        # `lead` cancels its block when the lease is lost. A service would call it again.
        print("a robot lost its lease before it had finished")
