apiVersion: v2
name: millpond
description: A durable, replicated message log and work queue
type: application
home: "" # this and the sources are set by `make address`
sources: []
# `make release` gives the packaged chart the version of its build. From the source, it runs the image of `make up`.
version: 0.0.0
appVersion: local
kubeVersion: ">=1.28.0-0" # the label with which a pod knows its number
