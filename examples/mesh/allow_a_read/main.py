"""Read a route without permission, see the error, grant access for an hour, and read again.

Needs: a running `meshfold up`.
"""

import asyncio

import meshfold as mf
from meshfold.core.errors import GrantDenied

temperature = mf.route("kiln-7/thermal/temperature", float)


async def main() -> None:
    # Every node may read everything, except this one: the demo of `meshfold up` has taken its grant away.
    async with mf.Node.open("outsider") as outsider:
        try:
            outsider.stream(temperature)
        except GrantDenied as error:
            print("denied:", error.fix)

    command = "meshfold grant issue outsider kiln-7/thermal/temperature --action reads --for 1h"
    granting = await asyncio.create_subprocess_shell(command, stdout=asyncio.subprocess.DEVNULL)
    await granting.wait()

    async with mf.Node.open("kiln-7") as kiln, mf.Node.open("outsider") as outsider:
        events = outsider.stream(temperature)
        await kiln.publish(temperature, 871.5)
        print("allowed:", (await anext(events)).value)


asyncio.run(main())
