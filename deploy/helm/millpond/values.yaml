# docs/operate/kubernetes.md explains how to install, update and grow a cluster. values.schema.json checks this file.

image:
  repository: millpond # or your own, built with deploy/docker/Dockerfile
  tag: "" # by default, the chart's appVersion, with _ for +
  digest: "" # sha256:…, in place of a tag
  pullPolicy: IfNotPresent
imagePullSecrets: []

# For every object and pod. They stay out of selectors, so they can change.
commonLabels: {}

# The account of all pods; by default the namespace's own. Gateways never get its token, and brokers only for a Kubernetes issuer.
serviceAccount:
  create: false
  name: "" # without `create`, an existing one
  annotations: {}

# Pods meet the "restricted" Pod Security Standard, and run with the user and group 10001. Each field that you give here
# replaces the chart's. Any user id works; to change that of a running cluster, change fsGroup with it.
podSecurityContext: {}
containerSecurityContext: {}
# Leaves out runAsUser, runAsGroup and fsGroup, for a platform that sets them, such as OpenShift.
platformAssignsIds: false

# Each of broker, gateway, mqtt, kafka, definitions and backup also takes these values for its pods, as Kubernetes writes them:
#   podLabels, podAnnotations, nodeSelector, tolerations, affinity, priorityClassName,
#   extraEnv, extraEnvFrom, extraVolumes, extraVolumeMounts
# The three gateways take extraArgs, for further options of `millpond gateway`.

# Required: the name of a Secret whose key `secret` has 16 bytes or more, by which brokers know each other:
#   kubectl create secret generic millpond-cluster --from-literal=secret="$(openssl rand -hex 32)"
clusterSecret: ""

clusterDomain: cluster.local

# For brokers and gateways: debug, info, warning or error. By default, brokers log from info, and gateways from warning.
logLevel: ""

broker:
  replicas: 3
  # How many of them hold the cluster's metadata: the first ones. Leave it as it was at the first start, also when the
  # cluster grows; `millpond cluster add-voter` adds some.
  voters: 3
  # Settings as in docs/reference/configuration.md, by section. Addresses, id, voters and files are set by the chart.
  # A pod's grace period is twice limits.stop_timeout_ms, plus 30 s.
  config: {}
  #  limits: {partitions_max: 8192}
  # The ports on which busy connections bypass gRPC. 0 is a random one, and -1 none.
  directPorts: {clients: 7073, peers: 7074}
  storage:
    size: 20Gi
    className: "" # by default, that of the cluster
    # Of the claims. Like the two above, they cannot be changed by an upgrade alone.
    labels: {}
    annotations: {}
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
  # The label of nodes whose value is a broker's rack, such as topology.kubernetes.io/zone. The replicas of a partition
  # are then put in different racks. With it, the chart makes a ClusterRole that may read nodes.
  rack: ""
  # The least time from the start of a broker until its pod is ready, and an upgrade or a drain takes the next one. They
  # also wait until its replicas have caught up, however long that takes. Keep it at least as long as your DNS caches
  # an answer, usually 30 s: until then, other brokers may look for this one at the address of its last pod.
  settleSeconds: 30
  # With OnDelete an upgrade restarts nothing: a broker gets the change when you delete its pod.
  updateStrategy: RollingUpdate

# Encryption, for brokers and all gateways.
tls:
  # A Secret with the keys tls.crt, tls.key and ca.crt. `helm install` prints the names that its certificate needs.
  secretName: ""
  # Have cert-manager make that Secret, with all the names: {name: my-authority, kind: ClusterIssuer}.
  issuerRef: {}
  # Further names, such as that of a load balancer.
  extraNames: []

# Whether callers have to show a token. Each broker has the first one in /var/lib/millpond/admin-token.
security:
  # There is no default. With false, every pod that reaches a broker can read and delete everything.
  required: null
  administrators: [admin]
  # A Secret whose key `token` a new cluster accepts for its first administrator:
  #   kubectl create secret generic millpond-admin --from-literal=token="mpt_first_$(openssl rand -hex 24)"
  firstTokenSecret: ""
  # Identity providers, by name: docs/operate/sign-in.md. A Job applies them, with the token and the pod of `definitions`.
  # It removes other issuers only with definitions.prune; then `issuers: {}` removes all.
  # issuers:
  #   k8s: {kubernetes: true, audience: millpond} # for pods. Adding it restarts the brokers
  #   corp:
  #     url: https://login.example.com
  #     audience: millpond
  #     nameClaim: email
  #     groupsClaim: groups
  #     matchClientId: false # true if its tokens have client_id instead of aud
  #     noConsole: false # true if it is only for programs
  #     ca: "" # if the provider has a private authority: --set-file security.issuers.corp.ca=ca.crt
  #     clientSecretName: "" # if the console needs a client secret: a Secret with the key `secret`

# Topics, queues, rules and quotas, which a Job applies after each install and upgrade: docs/operate/definitions.md.
# Changing the file restarts nothing, unless it adds or removes a Kubernetes issuer.
definitions:
  file: "" # the text of the file: --set-file definitions.file=cluster.yaml
  # The options of `millpond apply`.
  prune: false
  delete: false
  lowerRetention: false
  reorderKeys: false
  # With security.required: a Secret with an administrator's token under the key `token`.
  tokenSecret: "" # by default security.firstTokenSecret
  envSecret: "" # a Secret with the variables that the file names, for webhooks
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}

# A CronJob that runs `millpond backup`: docs/operate/backup.md. It and the Job above run on the brokers' nodes, unless
# they have a nodeSelector and tolerations of their own.
backup:
  enabled: false
  # One of these two. The store's credentials go in extraEnvFrom, or come with the service account.
  url: "" # s3://bucket/path, gs://… or az://…
  existingClaim: "" # a PersistentVolumeClaim
  serviceAccountName: "" # by default that of all pods
  schedule: "0 3 * * *"
  timeZone: "" # by default that of Kubernetes' controllers
  suspend: false
  keep: 14 # snapshots; 0 keeps all
  deadlineSeconds: 72000 # a backup that takes longer is stopped, and the next one goes on from there
  # With security.required: a Secret with an administrator's token under the key `token`.
  tokenSecret: "" # by default security.firstTokenSecret
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 1Gi}

# Keeps another cluster a standby of this one, with `millpond mirror run`: docs/operate/standby.md.
mirror:
  enabled: false
  standby:
    bootstrap: "" # HOST:PORT,…
    caSecret: "" # if it has TLS: a Secret with its authority under the key `ca.crt`
    tokenSecret: "" # if it is secured: a Secret with a token of its administrator under the key `token`
  # With security.required: a Secret with a token of this cluster's administrator under the key `token`.
  tokenSecret: "" # by default security.firstTokenSecret
  extraArgs: [] # such as --rate=50
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 1Gi}

# Who may connect. Each list has peers as in a NetworkPolicy's `from`. The release's own pods always reach the brokers,
# and only brokers reach the ports for brokers. Devices that come through a load balancer need an ipBlock in `clients`.
networkPolicy:
  enabled: false
  clients: [{podSelector: {}}] # to brokers and gateways; by default all pods of the namespace
  monitoring: [] # to the metrics of brokers, and to the HTTP gateway
  ingressController: [] # to the HTTP gateway
  # Lets the pods reach only the brokers, DNS, and what these rules of a NetworkPolicy's `egress` allow.
  # Remember webhooks, the store for backups, a standby, a collector of traces, identity providers, and Kubernetes' API
  # for broker.rack or a Kubernetes issuer.
  restrictEgress: false
  extraEgress: []

# HTTP for programs without a client. Callers show their own tokens.
gateway:
  enabled: true
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi} # for the 512 streams that a gateway admits, each with a batch of a megabyte
  service:
    type: ClusterIP
    annotations: {}
  # For the console and the HTTP API. With tls.secretName, tell your controller by an annotation that the gateway speaks HTTPS.
  ingress:
    enabled: false
    host: ""
    className: ""
    annotations: {}
    tlsSecretName: "" # the certificate for `host`
    allowAnonymous: false # allows an Ingress without security.required, which gives every caller all rights
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

# MQTT, on port 1883, or 8883 with TLS. Clients show their own passwords or tokens.
mqtt:
  enabled: false
  replicas: 2
  # For rules by MQTT topic, or over 100 credentials: a Secret with the key `token`, of a principal that may
  # administer 'topic:mqtt.*' and 'group:mqtt-share-*'. Clients that do not sign in are then refused.
  tokenSecret: ""
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}
  service:
    type: ClusterIP
    annotations: {}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

# Kafka's protocol, on port 9092, for clients within Kubernetes.
kafka:
  enabled: false
  replicas: 2
  # With security.required, several gateways need a token to find each other: a Secret with the key `token`, of a
  # principal that may administer 'topic:kafka.*' and nothing else.
  tokenSecret: ""
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 1Gi}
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
