"""The steps of a job, in the process of its body. `_core.tasks.passes` has what is stored about them."""
