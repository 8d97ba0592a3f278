"""The parts of a worker of tasks: places for jobs, bodies that overrun, and reports of how jobs went."""
