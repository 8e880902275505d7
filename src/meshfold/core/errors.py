"""All errors that Meshfold raises: one base class for each component, one class for each cause.

Each error has a stable `code`, tells whether a retry can help (`retryable`), has its facts as attributes, and
builds a message that says what happened, where, and what to do next. Tests raise every error of this list.
"""

from meshfold_core.errors import *
from meshfold_core.errors import __all__ as __all__
