"""Logs the tokens that expire soon. A program stops working when its token expires, and would get no warning
before.

`broker` runs `log_expiring_tokens`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from typing import Final

from millpond_broker.cluster.controller import Controller
from millpond_broker.core.access.credentials import Token
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.logs import event
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

SOON_MS: Final = 7 * 24 * 3_600_000
REPEAT_SECONDS: Final = 24 * 3600.0
POLL_SECONDS: Final = 600.0


async def log_expiring_tokens(metadata: Metadata, clock: Clock, controller: Controller) -> None:
    """Log each expiring token once a day, on the controller, until cancelled."""
    logged_at: dict[str, float] = {}
    while True:
        await asyncio.sleep(POLL_SECONDS)
        if controller.is_controller:
            now = clock.monotonic()
            logged_at = {token_id: at for token_id, at in logged_at.items() if now - at < REPEAT_SECONDS}
            for token_id, token in tokens_expiring_soon(metadata.image, clock.now_ms()):
                if token_id not in logged_at:
                    logged_at[token_id] = now
                    event(
                        _log,
                        logging.WARNING,
                        "token_expires_soon",
                        token=token_id,
                        name=token.name,
                        expires_ms=token.expires_ms,
                    )


def tokens_expiring_soon(image: MetadataImage, now_ms: int) -> Iterator[tuple[str, Token]]:
    """Yield the id and the token of each token that expires within SOON_MS, and is no session."""
    for token_id, token in image.access.tokens.items():
        if (
            not token.issuer
            and token.expires_ms is not None
            and now_ms < token.expires_ms <= now_ms + SOON_MS
        ):
            yield token_id, token
