"""The cluster's metadata as an immutable value, the commands that change it, and the effect of each command.

image, access           the metadata after one command
commands, results       what can be proposed, and what applying it returns
outcomes                what a proposer learns: applied, not applied, or unknown
apply                   the state machine; begin here
brokers, leaving, topics, replicas, queues, credentials, rights, balancing
                        the handlers of the commands, by subject
partition_transitions   the next leader, ISR and ELR of one partition
topic_config            the settings of a topic
topic_changes           cached counts over all topics
incarnations            the ids of a broker's starts
snapshot                the image as plain values, and its digest

The ISR is a partition's set of in-sync replicas, as in Kafka. The ELR (eligible leader replicas) holds
replicas that have left an ISR that was too small, and still have every acknowledged record (rule 13).
"""
