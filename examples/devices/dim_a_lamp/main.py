"""Set the brightness of a lamp from another node, and get the value that the lamp applied.

Needs: a running `meshfold up`.
"""

import subprocess

import meshfold as mf
from meshfold.core.errors import GrantDenied

brightness = mf.WriteBinding.logical("lamp-3", "light", "brightness", schema=mf.Schema.float("percent"))

with mf.Node.open("lamp-3") as lamp:
    # The lamp owns its routes. Its device is limited to 70, and reports the value that it applied.
    shadow = lamp.graph.writes.bind(brightness)
    shadow.device(lambda percent: min(percent, 70.0))
    lamp.share(brightness.request).ready().result()

    with mf.Node.open("panel") as panel:
        try:
            panel.request(brightness.request, 80.0).result()
        except GrantDenied as error:
            print("denied:", error.fix)

    command = "meshfold grant issue panel lamp-3/light/brightness --action calls"
    subprocess.run(command.split(), check=True, capture_output=True)

    with mf.Node.open("panel") as panel:
        response = panel.request(brightness.request, 80.0).result()
        print(response.owner, "reports", response.value, "percent")

    # Somebody turns the knob: a report without a request.
    shadow.report(20.0)
    state = shadow.state()
    print("desired", state.desired.value, "and reported", state.reported.value)
