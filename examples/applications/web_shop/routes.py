"""The routes that both programs use."""

from models import Order, Quote, Receipt

import meshfold as mf

orders = mf.route("shop/sales/orders", Order, retention="7d")
receipts = mf.route("pricing/sales/receipts", Receipt, retention="7d")
quote = mf.call("pricing/sales/quote", Order, Quote)
