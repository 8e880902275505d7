"""A dashboard restarts with all its values, while their owner is offline. Needs: a running `meshfold up`."""

import asyncio

import meshfold as mf

setpoints = mf.route("kilns/thermal/setpoint", float, latest=True)


async def change(values: dict[str, float]) -> None:
    """Start the owner, publish some values, and stop it."""
    async with mf.Node.open("kilns") as node:
        for kiln, value in values.items():
            await node.publish(setpoints, value, key=kiln, until="broker")


async def show() -> None:
    """Start the dashboard. Its stream begins with the present value of each kiln."""
    async with mf.Node.open("dashboard") as node:
        board = {}
        async for event in node.stream(setpoints):
            board[event.key] = event.value
            if len(board) == 3:
                break
        print(", ".join(f"{kiln}: {value}" for kiln, value in sorted(board.items())))


async def main() -> None:
    await change({"kiln-1": 950.0, "kiln-2": 1020.0, "kiln-3": 880.0})
    await show()
    await change({"kiln-2": 990.0})
    await show()


asyncio.run(main())
