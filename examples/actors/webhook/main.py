"""Build a webhook from templates alone, which prices or rejects an order. Needs: the extra `web`."""

import json
from contextlib import closing
from http.client import HTTPConnection

import meshfold as mf
from meshfold.actors import Effects, Network, template

with mf.Graph() as graph, Network(graph, "shop", effects=Effects(listen=["127.0.0.1:*"])) as net:
    net.add("listen", template("http_listen", path="/orders", methods=["POST"]))
    net.add("valid", template("branch", when="exists(body.count) and type_of(body.count) == 'number'"))
    net.add("price", template("compute", expression="{'total': round(body.count * 4.2, 2)}"))
    net.add("accept", template("http_reply", status=201))
    net.add("reason", template("constant", value={"error": "count must be a number"}, once=False))
    net.add("reject", template("http_reply", status=422))

    # Every event derived from a request has the request id as its key, so the reply reaches the right client.
    net.connect("listen.request", "valid.in")
    net.connect("valid.yes", "price.in")
    net.connect("price.out", "accept.body")
    net.connect("valid.no", "reason.trigger")
    net.connect("reason.out", "reject.body")
    net.start()

    with graph.stream(net.route("listen.address")) as addresses:
        address = next(addresses.blocking(timeout=30)).value
    for order in ({"count": 3}, {"count": "many"}):
        with closing(HTTPConnection(address)) as client:
            client.request("POST", "/orders", json.dumps(order), {"content-type": "application/json"})
            response = client.getresponse()
            print(response.status, response.read().decode())
