"""Trace one event across two nodes, and find the trace in Jaeger by event id.

Needs: a running `meshfold up`, and Jaeger.
"""

import asyncio
import json
import os
import time
import urllib.parse
import urllib.request

import meshfold as mf

JAEGER = os.environ.setdefault("JAEGER_URL", "http://127.0.0.1:16686")
os.environ.setdefault("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:4318")

celsius = mf.route("kiln-7/thermal/celsius", float)
fahrenheit = mf.route("panel/thermal/fahrenheit", float)


def spans_of(event: str) -> list[str]:
    """Return the spans that Jaeger has for the trace of an event, as `node: operation`."""
    query = {"service": "kiln-7", "tags": json.dumps({"meshfold.event.id": event})}
    with urllib.request.urlopen(f"{JAEGER}/api/traces?{urllib.parse.urlencode(query)}") as response:
        traces = json.load(response)["data"]
    names = {name: process["serviceName"] for trace in traces for name, process in trace["processes"].items()}
    return sorted(f"{names[s['processID']]}: {s['operationName']}" for t in traces for s in t["spans"])


def to_fahrenheit(degrees: float) -> float:
    return degrees * 1.8 + 32


async def convert_one() -> mf.Event[float]:
    async with mf.Node.open("kiln-7") as kiln, mf.Node.open("panel") as panel:
        panel.pipe(celsius).map(to_fahrenheit).into(fahrenheit)
        derived = panel.stream(fahrenheit)
        event = await kiln.publish(celsius, 871.5)
        print("derived:", (await anext(derived)).value)
        return event


event = asyncio.run(convert_one())
while len(spans := spans_of(event.id)) < 8:
    time.sleep(0.2)  # Jaeger shows spans a moment after it has received them
print("\n".join(spans))
