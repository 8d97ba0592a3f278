apiVersion: v2
name: millpond
description: A durable, replicated message log and work queue
type: application
version: 0.2.0
appVersion: 0.1.0.dev0
kubeVersion: ">=1.28.0-0" # the label with which a pod knows its number
