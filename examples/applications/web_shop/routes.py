"""What both programs agree on."""

from models import Order, Quote, Receipt

import meshfold as mf

orders = mf.route("shop/sales/orders", Order, keep="7d")
receipts = mf.route("pricing/sales/receipts", Receipt, keep="7d")
quote = mf.call("pricing/sales/quote", Order, Quote)
