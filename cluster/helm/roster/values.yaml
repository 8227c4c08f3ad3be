# docs/operate/kubernetes.md explains these values. The chart creates no secrets; it mounts those that you name.

image:
  repository: roster
  tag: ""  # by default, the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []  # names of secrets

# Set exactly one of `tls.secret` and `insecure`.
tls:
  secret: ""  # with tls.crt, tls.key and ca.crt
  peerName: ""  # a DNS name that only the nodes' certificate has; by default, *.RELEASE-nodes.NAMESPACE.svc
  anyPeerName: false  # let every certificate of the CA join as a node; only for a CA from `roster cert`
  clientSecret: ""  # another certificate for the client port, with tls.crt, tls.key and ca.crt
  clientCaSecret: ""  # with the ca.crt of client certificates
insecure: false  # neither encrypt nor authenticate traffic

# Admits only the nodes to the peer port.
networkPolicy:
  enabled: auto  # true, false, or auto: true unless the release was installed by a chart without this value
  clients: []  # entries of `from` for the client port, besides the chart's pods; by default, everyone

voters:
  count: 3
  # `required` keeps the pods on separate hosts. Use `preferred` on a test cluster with fewer hosts.
  antiAffinity: required
  storage: {size: 10Gi, className: ""}
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  nodeSelector: {}
  tolerations: []

# Nodes that serve reads and watches, and never vote. Agents use them if there are any.
replicas:
  count: 0
  antiAffinity: preferred
  storage: {size: 10Gi, className: ""}
  resources:
    requests: {cpu: 250m, memory: 512Mi}
  nodeSelector: {}
  tolerations: []

# The pods that you have removed with `roster cluster remove`. The chart refuses to lower a count without this.
removedMembers: []

# Allow an upgrade that restarts the voters although one of them is down. Set it for one upgrade, with --set.
upgradeWhileDown: false

ipv6: false  # listen on IPv6 as well as IPv4; required if the pods have no IPv4 address

# The service for clients, which leads to the voters that are ready.
service:
  type: ClusterIP
  annotations: {}
allowedHosts: []  # host names of HTTP requests, besides those of the chart's services
clusterDomain: cluster.local

datacenter: dc1
remotes: []
# - name: west
#   endpoints: [roster.west.example.com:7400]
#   caSecret: west-ca        # with ca.crt
#   tokenSecret: west-token  # with token
#   import: prod/*
#   maxAge: 5m

extraConfig: ""  # TOML for the nodes' configuration file, such as `log-json = true` or [[mounts]]

# One agent on each host. With `tls.secret`, set exactly one of their `tlsSecret` and `insecure`.
agents:
  enabled: false
  tokenSecret: ""  # with token; required with TLS. Redis' messages need the grant --write-keys /redis/message
  tlsSecret: ""  # with tls.crt and tls.key for the agents' ports, whose callers then need tokens
  insecure: false  # serve plain text, so that the callers' tokens aren't encrypted
  tlsOptional: false  # also accept plain text, for a migration
  anonymous: ""  # what callers without a token may do: write, read or none; by default, none with tlsSecret, else the cluster's
  dnsAllow: []  # patterns of the services that DNS shows; required if callers need tokens to read
  checkTlsSecret: ""  # for health checks, with ca.crt, or tls.crt and tls.key, or all three
  protocols: [consul, dns]  # also eureka, redis and zookeeper
  namespace: default  # the Roster namespace that they serve
  import: ""  # a pattern of services; by default, all
  remotes: true  # also load the remote datacenters
  # A directory on each host for Consul's registrations, which user 7400 owns. By default, the chart creates one.
  hostPath: ""
  extraConfig: ""  # TOML for the agents' configuration file
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  nodeSelector: {}
  tolerations: []

# Registers the endpoints of the Services that have the label roster/sync=true; see docs/use/kubernetes.md.
sync:
  enabled: false
  cluster: ""  # a name for this Kubernetes cluster; required
  tokenSecret: ""  # with token; required with TLS
  fromNamespaces: []  # the namespaces to read, each as KUBERNETES=ROSTER; by default, all, which needs a ClusterRole
  namespace: default  # the Roster namespace to write
  ttl: 10m  # the time after which the instances expire if no replica of the sync follows Kubernetes
  endpoints: []  # the nodes of a Roster cluster that runs elsewhere; by default, this release's voters
  count: 2
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  nodeSelector: {}
  tolerations: []

backup:
  enabled: false
  schedule: "0 * * * *"
  keep: 48  # the number of backups
  claim: ""  # an existing volume claim
  tokenSecret: ""  # with a token that has the grant --backups; required with TLS
  reader: false  # run a pod from which you can copy the backups
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  nodeSelector: {}
  tolerations: []

restore: false  # make a new cluster wait for a backup, instead of starting empty

serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

# These apply to all pods.
podAnnotations: {}
priorityClassName: ""
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 7400
  runAsGroup: 7400
  fsGroup: 7400
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
