"""Where jobs are kept: `cluster`, `directory` and `memory` implement `_core.tasks.port.Port`."""
