"""Endpoints as deployed models: what the project may store, and which API key a page may send to which address.

The project stores only the name of a key's environment variable. Whoever starts Preftune decides where a key goes. An
administrator in the browser could otherwise have any secret of the server's environment sent to an address of theirs.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import NamedTuple

from preftune.errors import UserError
from preftune.judges.client import PROGRESS_SAVED_HINT, ChatClient, parse_endpoint_url
from preftune.language import t
from preftune.utils.redaction import without_secrets

KEY_SUFFIX = "_API_KEY"
ADDRESS_SUFFIX = "_BASE_URL"
"""As in OpenAI's clients, the key in NAME_API_KEY belongs to the address in NAME_BASE_URL."""
DEFAULT_KEY = "OPENAI_API_KEY"
DEFAULT_ADDRESSES = {DEFAULT_KEY: "https://api.openai.com/v1"}
NO_KEY = "NO_KEY"
"""The variable of an endpoint without a key. If it named none, it would be sent OPENAI_API_KEY."""
PROBE_SETTINGS = {"max_tokens": 16, "timeout": 20.0, "attempts": 1, "patience": 0.0}
_VARIABLE_NAME = re.compile(r"[A-Z_][A-Z0-9_]*")


class KeyGrant(NamedTuple):
    """An environment variable with an API key, and an address that may receive it."""

    variable: str
    address: str


def require_no_secret(location: str) -> None:
    """Raise UserError if an endpoint's location contains a key or a password. The message does not repeat it."""
    if "://" not in location:
        return
    address, _, rest = location.partition("#")
    variable = rest.partition(",")[2]
    is_name = not variable or variable in os.environ or _VARIABLE_NAME.fullmatch(variable)
    if not is_name or without_secrets(location) != location or "@" in address:
        fix = "Put the key into an environment variable, and give only the name of that variable."
        raise UserError("the address contains a key or a password, which the project must not store", fix=fix)


def list_key_grants(deployed: Iterable[str]) -> list[KeyGrant]:
    """Return the keys of this process that a page may use: by NAME_BASE_URL, or as the `deployed` locations do."""
    grants = []
    for variable in sorted(os.environ):
        if variable.endswith(KEY_SUFFIX):
            address = os.environ.get(variable.removesuffix(KEY_SUFFIX) + ADDRESS_SUFFIX)
            grants.append(KeyGrant(variable, _normalize_address(address or DEFAULT_ADDRESSES.get(variable, ""))))
    for location in deployed:
        if "://" in location:
            url, _, rest = location.partition("#")
            grants.append(KeyGrant(rest.partition(",")[2] or DEFAULT_KEY, _normalize_address(url)))
    usable = [grant for grant in grants if grant.address and os.environ.get(grant.variable, "").strip()]
    return [grant for grant in dict.fromkeys(usable) if without_secrets(grant.address) == grant.address]


def build_endpoint_location(address: str, model: str, variable: str, grants: Iterable[KeyGrant]) -> str:
    """Return `URL#MODEL,VARIABLE` for a form's fields. Raises UserError unless the key may go to this address."""
    address = _normalize_address(address)
    model = model.strip()
    if not address.startswith(("http://", "https://")) or "#" in address:
        raise UserError("this is not the address of an API", fix="Write it like https://api.openai.com/v1.")
    if not model or "," in model:
        raise UserError("the model's name is missing or contains a comma", fix="Write it as the service lists it.")
    require_no_secret(f"{address}#{model}")
    if variable and KeyGrant(variable, address) not in grants:
        fix = "Start Preftune with the key in NAME_API_KEY and this address in NAME_BASE_URL."
        raise UserError("this key may not be sent to this address", fix=fix)
    return f"{address}#{model},{variable or NO_KEY}"


def check_endpoint(location: str) -> None:
    """Send one short message. Raises UserError if the endpoint does not answer it."""
    config = parse_endpoint_url(location, "MODEL", **PROBE_SETTINGS)
    try:
        reply = ChatClient(config).reply([{"role": "user", "content": "Hello"}])
    except UserError as error:
        if config.key_from == NO_KEY and NO_KEY in error.message:
            raise UserError("this service needs an API key", fix="Choose the variable that holds it.") from None
        if error.fix == t(PROGRESS_SAVED_HINT):
            raise UserError(error.what, where=error.where, fix="Check the address.") from None
        raise
    if not reply.from_model:
        raise UserError(t("the model's answer is {why}", t(reply.why)), where=config.model)


def describe_location(location: str) -> str:
    """Return a location for display. An endpoint is shown as its model and address."""
    if "://" not in location:
        return location
    address, _, rest = str(without_secrets(location)).partition("#")
    return f"{rest.partition(',')[0]} · {address}"


def _normalize_address(address: str) -> str:
    return address.strip().rstrip("/").removesuffix("/chat/completions")
