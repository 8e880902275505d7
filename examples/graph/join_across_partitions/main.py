"""Join two routes with different partition keys, and inspect the join plan and its key skew.
Needs: nothing.
"""

import meshfold as mf
from meshfold.core import JoinInput

Row = dict[str, int]
orders = mf.route("shop/sales/orders", Row)
stock = mf.route("depot/goods/stock", Row)
left_over = mf.route("shop/sales/left-over", int)

graph = mf.Graph()
plan = graph.shapes.plan_join(
    "left-over",
    JoinInput(orders, key=mf.field("article"), partitioned_by="customer"),
    JoinInput(stock, key=mf.field("article"), partitioned_by="shelf", bounded=True),
    partitions=4,
)
print("plan:", plan.kind, "-", plan.reason)

plan.install(mf.value[1]["count"] - mf.value[0]["count"], left_over)
graph.observe(left_over, lambda event: print("left:", event.value, "- causes:", len(event.parents)))

graph.publish(stock, {"article": 7, "count": 100})
graph.publish(stock, {"article": 8, "count": 20})
for article, count in ((7, 30), (8, 5), (7, 10), (7, 1)):
    graph.publish(orders, {"article": article, "count": count})

explained = graph.shapes.explain_join("left-over")
print(f"hottest key: {explained.hot_key_frequency:.0%} of {explained.items} items, skew {explained.skew:.1f}")
