# How OpenStack's services (oslo.messaging with its AMQP 1.0 driver) want their addresses to be treated.
#   posthouse policy apply -f deploy/policy/openstack.yaml --dry-run
# A policy is put in force as a whole: if the cluster has other rules, put these among them (posthouse policy get).
policies:
  # Notifications are published whether or not somebody listens, and listeners share them.
  - pattern: "openstack.org/om/notify/#"
    type: queue
  # Calls and casts: to all servers of a topic, to a certain one, to any one. Replies have addresses of their own.
  - pattern: "openstack.org/om/rpc/multicast/#"
    distribution: multicast
  - pattern: "openstack.org/om/rpc/unicast/#"
    distribution: closest
  - pattern: "openstack.org/om/rpc/anycast/#"
    distribution: balanced
  # The same with addressing_mode = legacy, which does not tell notifications from calls. Its `unicast` is any one server, `exclusive` a certain one.
  - pattern: "unicast.#"
    distribution: balanced
  - pattern: "exclusive.#"
    distribution: closest
  - pattern: "broadcast.#"
    distribution: multicast
