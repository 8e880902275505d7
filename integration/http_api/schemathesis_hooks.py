"""Keeps schemathesis from waiting in long polls."""

import schemathesis


@schemathesis.hook
def before_call(context, case, kwargs):
    wait = case.body.get("wait") if isinstance(case.body, dict) else None
    if type(wait) in (int, float) and 0 < wait <= 30:
        case.body["wait"] = 0
