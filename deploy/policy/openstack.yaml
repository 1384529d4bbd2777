# A manifest with the address policy for OpenStack services that use the posthouse:// driver (deploy/openstack) or the former amqp:// driver.
#   posthouse apply -f deploy/policy/openstack.yaml --dry-run
# Applying it replaces all rules. To keep existing rules, merge these into the output of `posthouse export --policy`.
policies:
  # All addresses begin with openstack.org, which would put every queue in one shard. Seven segments reach as far as the
  # exchange of requests, or the topic of notifications: openstack.org/om/rpc/queue/VIRTUAL-HOST/nova.
  - pattern: "openstack.#"
    namespace-depth: 7
  # Notifications are stored until one of the listeners consumes them. Each listener pool gets its own copy.
  - pattern: "openstack.org/om/notify/#"
    type: queue
    # Notifications often have no listener, which must not make the services fail.
    default-overflow: drop-oldest
    default-max-messages: 100000
    default-max-bytes: 1GiB
    default-max-age: 7d
  # Calls and casts are stored until a server takes them. A full queue rejects them.
  - pattern: "openstack.org/om/rpc/queue/#"
    type: queue
    default-max-messages: 100000
    default-max-bytes: 1GiB
    # The queue of a host that is gone for good becomes empty after this time, and is removed a day later.
    default-max-age: 7d
  # Each server has a durable subscription for the fanouts of its topic.
  - pattern: "openstack.org/om/rpc/fanout/#"
    distribution: multicast
    default-max-messages: 100000
    default-max-bytes: 1GiB
    default-max-age: 7d
  # After a failure, servers record here which of them runs a request. Nothing consumes these messages; they expire.
  - pattern: "openstack.org/om/rpc/claims/#"
    type: queue
    default-overflow: drop-oldest
    default-max-messages: 100000
    default-max-bytes: 1GiB
  # Direct requests: to all servers of a topic, to a specific one, or to any one. Replies use unicast addresses too,
  # or temporary ones with amqp://.
  - pattern: "openstack.org/om/rpc/multicast/#"
    distribution: multicast
  - pattern: "openstack.org/om/rpc/unicast/#"
    distribution: closest
  - pattern: "openstack.org/om/rpc/anycast/#"
    distribution: balanced
  # The same for amqp:// with addressing_mode = legacy, which does not distinguish notifications from calls.
  # There, `unicast` means any one server, and `exclusive` a specific one.
  - pattern: "unicast.#"
    distribution: balanced
  - pattern: "exclusive.#"
    distribution: closest
  - pattern: "broadcast.#"
    distribution: multicast
