"""ApiVersions: lists the supported APIs and versions. A client asks for this before anything else."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kio.schema.errors import ErrorCode

from millpond_gateway.kafka.calls import Api
from millpond_gateway.kafka.protocol.messages import NO_TIME, Types

KEY: Final = 18
HIGHEST: Final = 4
PRODUCE: Final = 0


def api_versions(types: Types, apis: Mapping[int, Api], code: ErrorCode = ErrorCode.none) -> Any:
    """Build the ApiVersions response. If the request's own version is unsupported, `code` reports that, and
    `types` must be those of version 0.
    """
    # librdkafka before 2.8 uses compression and headers only if the broker lists version 0 of Produce,
    # although it never sends that version. Kafka's own brokers list it too.
    versions = {key: (0 if key == PRODUCE else api.lowest, api.highest) for key, api in apis.items()}
    versions[KEY] = 0, HIGHEST
    return types.ApiVersionsResponse(
        error_code=code,
        api_keys=tuple(
            types.ApiVersion(api_key=key, min_version=lowest, max_version=highest)
            for key, (lowest, highest) in sorted(versions.items())
        ),
        throttle_time=NO_TIME,
    )
