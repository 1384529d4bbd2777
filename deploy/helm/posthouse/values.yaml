# See deploy/docs/guides/kubernetes.md.

# The number of nodes: 1, or 3 to 7. After the first install this changes only the pods, not the cluster's members:
# run `posthouse cluster add` after raising it, and `posthouse cluster remove` BEFORE lowering it.
replicas: 3

cluster:
  # The number of nodes that store each shard: 3, 5, or 0 for all. With 3, further nodes add space.
  # After the first install, also run `posthouse cluster rebalance --replicas` to change it.
  replicas: 0
  # This CANNOT BE CHANGED after the first install. Use 12 if you may ever set cluster.replicas.
  shards: 3

# At least three values of the Kubernetes nodes' label topology.kubernetes.io/zone. The pods are spread evenly over them,
# and the replicas of a shard go to distinct zones. This needs Kubernetes 1.35 or later, and a StorageClass with
# volumeBindingMode: WaitForFirstConsumer.
zones: []

# Before an upgrade or a rollback, a Job checks the new settings, and that the change stops no member that is needed.
preflight: true

# RollingUpdate: an upgrade restarts the pods one at a time.
# OnDelete:      an upgrade restarts no pod. A pod gets the new values when you delete it.
updateStrategy: RollingUpdate

# A CronJob that writes backups to a volume.
backup:
  schedule: ""     # such as "0 3 * * *"; empty for no CronJob
  claim: ""        # an existing PersistentVolumeClaim, with room for one backup more than keep
  keep: 7
  tokenSecret: ""  # a Secret whose key "token" holds the API token of a user with the role backup
  # A Job fails after this time, because a stuck one blocks all later backups. It must exceed the time that a backup takes.
  activeDeadlineSeconds: 21600

# For `posthouse cluster recover` and `posthouse backup restore`. Naming a pod, such as posthouse-0, STOPS ALL NODES and
# starts the idle pod posthouse-0-offline with that pod's volume.
maintenance:
  pod: ""
  newVolume: false  # also create the pod's volume claim, which must not exist, and mount backup.claim at /backups

image:
  # A released chart names the image of its release. With the chart from the source, run `make image` and push to your registry.
  repository: posthouse
  tag: local
  pullPolicy: IfNotPresent
  pullSecrets: []  # names of Secrets

# The first administrator. The nodes use these values only while the cluster has no administrator.
admin:
  user: admin
  # A Secret that holds the password. If empty, the chart generates one and keeps it on upgrades.
  existingSecret: ""
  existingSecretKey: password

# Gives the nodes their service account's token, with which they fetch the API server's signing keys. Pods can then log in
# with their own service accounts. Leave it off if the cluster's issuer is a public URL, as on EKS, GKE and AKS.
fetchKubernetesKeys: false

tls:
  # Where the nodes' certificate comes from. Choose before the first install: nodes with different CAs cannot connect.
  #   generated:    Helm creates a CA and a certificate, valid for ten years, and keeps them on upgrades.
  #   cert-manager: cert-manager issues and renews the certificate.
  #   secret:       tls.existingSecret holds tls.crt, tls.key and ca.crt.
  source: generated
  existingSecret: ""
  # More names under which clients reach the cluster, such as those of a load balancer.
  extraDNSNames: []
  extraIPAddresses: []
  certManager:
    # A private CA's issuer, such as {kind: ClusterIssuer, name: internal}. If empty, the chart creates a CA issuer.
    issuerRef: {}
    duration: 2160h

# More settings for posthouse.yaml, such as {log: {level: debug}}. See deploy/docs/reference/configuration.md.
# They override the chart's own, except that node, zone, data, cluster.nodes, cluster.bind, cluster.replicas,
# cluster.shards, amqp.tls.listen, admin.listen and metrics.listen are refused.
config: {}

# Users, subscriptions, the policy and more, for `posthouse apply`. A Job applies them after each install and upgrade.
# See deploy/docs/guides/gitops.md.
manifest:
  content: ""  # the file's text; pass it with --set-file manifest.content=manifest.yaml
  # Names of Secrets. The file reads their key KEY as {file: secrets/KEY} or {env: KEY}.
  secrets: []
  prune: false        # also delete what the file's sections do not list
  allowLosses: false  # pass --yes. Otherwise the Job fails, and changes nothing, where the command would ask.

# Additions to the pod, in the format of Kubernetes. For example, mount a Secret and name its files in config.amqp.tls.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# To raise the size after the first install, follow "Grow the volumes" in the guide. The class cannot change.
persistence:
  size: 20Gi
  storageClass: ""  # empty for the cluster's default

# If you raise the memory limit, set config.memory to 80% of it. Otherwise the size of a member depends on its machine.
resources:
  requests: {cpu: 500m, memory: 1280Mi}
  limits: {memory: 1280Mi}

# The Service for AMQP clients. The admin API has its own Service, which is always of type ClusterIP.
service:
  type: ClusterIP
  # For LoadBalancer and NodePort. Local preserves the clients' addresses; Cluster, the default of Kubernetes, hides them.
  externalTrafficPolicy: ""
  annotations: {}

# The NetworkPolicy peers that may connect to each port. An empty list blocks the port. The nodes and the chart's Jobs
# can always reach the nodes, and the kubelet can always probe them.
networkPolicy:
  enabled: true
  clients: [{podSelector: {}}]  # AMQP, 5671; by default the pods of this namespace
  admin: [{podSelector: {}}]    # admin API, 8672
  metrics: []                   # metrics and health, 9672; this port has no login
  routers: []                   # routers and edges outside the cluster, 7101

# Needs the Prometheus Operator, and Prometheus in networkPolicy.metrics. Those peers then also see the names of users,
# subscriptions and addresses, which the alerts need. Without networkPolicy, the names stay hidden unless config sets metrics.names.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}

# required:  each node runs on its own Kubernetes node.
# preferred: nodes may share a Kubernetes node, whose failure can then stop the cluster. Use it with kind or minikube.
antiAffinity: required

# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# At least amqp.drain plus twice shutdown-timeout.
terminationGracePeriodSeconds: 30

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
clusterDomain: cluster.local
