# docs/kubernetes.md explains how to install, update and grow a cluster. values.schema.json checks this file.

image:
  repository: millpond # build it with deploy/docker/Dockerfile, and push it to your registry
  tag: "" # by default, the chart's appVersion
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Required: the name of a Secret whose key `secret` has 16 bytes or more, by which brokers know each other:
#   kubectl create secret generic millpond-cluster --from-literal=secret="$(openssl rand -hex 32)"
clusterSecret: ""

clusterDomain: cluster.local

broker:
  replicas: 3
  # How many of them hold the cluster's metadata: the first ones. Leave it as it was at the first start, also when the
  # cluster grows; `millpond cluster add-voter` adds some.
  voters: 3
  # Settings as in docs/configuration.md, by section. Addresses, id, voters and files are set by the chart.
  config: {}
  #  limits: {partitions_max: 8192}
  storage:
    size: 20Gi
    className: "" # by default, that of the cluster
  resources:
    requests: {cpu: 500m, memory: 512Mi}
    limits: {memory: 1Gi}
  # Whether two brokers may run on one node: never (`required`), only if there is no other (`preferred`), or `none`.
  antiAffinity: required
  # Spread brokers over these, too, if there are several of them.
  topologyKey: topology.kubernetes.io/zone
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  priorityClassName: ""
  # After a broker is ready, how long an update waits until it restarts the next one, so that replicas catch up.
  settleSeconds: 30

# Encryption. The Secret has the keys tls.crt, tls.key and ca.crt, as cert-manager makes them. Its certificate needs
# these names: *.NAME-brokers.NAMESPACE.svc.cluster.local and NAME.NAMESPACE.svc.cluster.local. NAME is that of the
# StatefulSet: "millpond" for a release of that name, else "RELEASE-millpond".
tls:
  secretName: ""

# Whether callers have to show a token. Each broker has the first one in /var/lib/millpond/admin-token.
security:
  required: false
  administrators: [admin]

# HTTP for programs without a client. Callers show their own tokens.
gateway:
  enabled: true
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}
  service:
    type: ClusterIP
    annotations: {}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

# For the operator of Prometheus, and for Grafana's sidecar. They need its resource definitions. With
# security.required, metrics of gateways need a token, which their ServiceMonitor does not have.
monitoring:
  serviceMonitor: false
  rules: false
  dashboard: false
  interval: 15s
  job: "" # by default NAME. The dashboard tells clusters apart by it: set it if other namespaces have one of that name
  labels: {} # by which your Prometheus finds them, such as {release: kube-prometheus-stack}
