"""The engine's response to `$esc/hello`.

Invariant: an engine that passes the check here has every feature that this client uses.
"""

import enum
from typing import Any

from .errors import Unsupported

_REQUIRED_FEATURES = (
    "ack subscribe announce reject working take_over resume heartbeat where search runs hold_ms bridge"
).split()
"""The features that every supported engine lists, whatever its configuration."""


class Auth(enum.Enum):
    """The engine's demand for a token."""

    OFF = enum.auto()
    """The engine has no users."""
    OPTIONAL = enum.auto()
    """The engine accepts a token, but already serves this client."""
    REQUIRED = enum.auto()
    """The engine refuses every request until it has a token."""


def check_greeting(greeting: dict[str, Any]) -> Auth:
    """Checks that the engine is recent enough, and returns its demand for a token."""
    features = greeting.get("features", [])
    # The other features follow in a second greeting, once the client is authenticated.
    if features == ["auth"]:
        return Auth.REQUIRED
    for name in _REQUIRED_FEATURES:
        if name not in features:
            raise Unsupported(
                f"the engine is too old for this client: it lacks the feature `{name}`; upgrade the engine"
            )
    return Auth.OPTIONAL if "auth" in features else Auth.OFF
