# The address policy for OpenStack services that use the AMQP 1.0 driver of oslo.messaging.
#   posthouse policy apply -f deploy/policy/openstack.yaml --dry-run
# Applying a policy replaces the whole policy. To keep existing rules, merge these into the output of `posthouse policy get`.
policies:
  # All addresses begin with openstack.org, which would put every queue in one shard. Seven segments reach as far as the
  # exchange and the topic: openstack.org/om/notify/anycast/nova/notifications.
  - pattern: "openstack.#"
    namespace-depth: 7
  # Notifications are stored until one of the listeners consumes them.
  - pattern: "openstack.org/om/notify/#"
    type: queue
  # Calls and casts: to all servers of a topic, to a specific one, or to any one. Replies use temporary addresses.
  - pattern: "openstack.org/om/rpc/multicast/#"
    distribution: multicast
  - pattern: "openstack.org/om/rpc/unicast/#"
    distribution: closest
  - pattern: "openstack.org/om/rpc/anycast/#"
    distribution: balanced
  # The same for addressing_mode = legacy, which does not distinguish notifications from calls.
  # There, `unicast` means any one server, and `exclusive` a specific one.
  - pattern: "unicast.#"
    distribution: balanced
  - pattern: "exclusive.#"
    distribution: closest
  - pattern: "broadcast.#"
    distribution: multicast
