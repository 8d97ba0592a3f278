"""Generated bodies of jobs, which must see the same with crashes as without (rule J11).

`generate` makes a body as a tree of nodes, and `interpret` runs it with any object that has the calls of
`current()`. `plain` is such an object without millpond. `world` runs the body as a job, on a seeded event
loop with a virtual clock. `threads` lets the seed order its threads too, and `judge` compares the runs.
"""
