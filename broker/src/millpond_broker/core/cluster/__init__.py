"""Decisions of the controller: which brokers are alive, where replicas are placed, and what to change next.

sessions          which brokers are alive
planner           the commands that are due: fencing, elections, the end of reassignments; begin here
comparison        which replica has the longest log
clocks            the cluster's time
disk_latency      whether a disk is slow
admin_requests    the commands for administrators' requests
placement         the replicas of new partitions
balancer, room    automatic balancing, and the reports of free space that it uses
internal_topics   the topics of coordinators
companions        priority topics and dead-letter topics
takeover          the metadata of a broker that goes on alone
surviving_logs    which log a partition continues with after that
health_problems, early_warnings, rollout
                  what a broker reports about its health and readiness
"""
