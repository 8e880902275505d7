"""Print the alarms of all plants at the office. Alarms from an offline plant arrive when it reconnects."""

from datetime import UTC, datetime

from routes import alarms

import meshfold as mf

node = mf.Node.open("office")


@node.on(alarms.at_site("*"))
async def show(event: mf.Event[bool]) -> None:
    since = datetime.fromtimestamp(event.time / 1e9, UTC)
    state = "overloaded" if event.value else "normal"
    print(f"office: the press at {event.site} is {state} since {since:%H:%M:%S} UTC", flush=True)


node.run()
