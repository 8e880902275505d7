"""Schemas, which define the types of the values on routes and their encoding.

Each kind of schema has its own module.
"""

from meshfold_core.schema.base import Schema
from meshfold_core.schema.codec import VALUE_BYTES_MAX
from meshfold_core.schema.compatibility import rewrite_payloads

__all__ = ("VALUE_BYTES_MAX", "Schema", "rewrite_payloads")
