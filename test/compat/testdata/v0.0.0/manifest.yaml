default: {max-age: none, default-max-age: none}
default-user: {max-connections: 500}
policies:
  - {pattern: flushed-risky, type: queue, dead-letter-address: flushed-dead, dead-letter-expired: true, default-max-deliveries: 2}
  - {pattern: flushed-dead, type: queue}
  - {pattern: flushed-payments, type: queue, deduplicate-window: 36500d, deduplicate-messages: 1000}
  - {pattern: flushed-brief, type: queue, deduplicate-window: 1s}
  - {pattern: "flushed-events.#", retain-age: 36500d, retain-bytes: 10MiB}
  - {pattern: "flushed-tenants.#", namespace-depth: 2}
  - {pattern: flushed-rpc, distribution: balanced, priority: 7}
  - {pattern: flushed-live, settlement: end-to-end, unrouted: release, isolated: refuse, auto-create-queues: false, allow-reject: true}
  - {pattern: logged-risky, type: queue, dead-letter-address: logged-dead, dead-letter-expired: true, default-max-deliveries: 2}
  - {pattern: logged-dead, type: queue}
  - {pattern: logged-payments, type: queue, deduplicate-window: 36500d, deduplicate-messages: 1000}
  - {pattern: logged-brief, type: queue, deduplicate-window: 1s}
  - {pattern: "logged-events.#", retain-age: 36500d, retain-bytes: 10MiB}
  - {pattern: "logged-tenants.#", namespace-depth: 2}
  - {pattern: logged-rpc, distribution: balanced, priority: 7}
  - {pattern: logged-live, settlement: end-to-end, unrouted: release, isolated: refuse, auto-create-queues: false, allow-reject: true}
roles:
  - {name: flushed-sender, send: ["flushed-tele.#"], forward: ["flushed-tele.#"], receive: ["${user}.#"]}
  - {name: logged-sender, send: ["logged-tele.#"], forward: ["logged-tele.#"], receive: ["${user}.#"]}
issuers:
  - {name: flushed-issuer, url: "https://flushed.example", audience: posthouse, keys: {file: issuer.jwks}, min-session: 2h}
  - {name: logged-issuer, url: "https://logged.example", audience: posthouse, keys: {file: issuer.jwks}, min-session: 2h}
revoked-certificates:
  - {serial: 5A1F00, description: flushed-laptop}
  - {serial: 5A1F01, description: logged-laptop}
users:
  - {name: flushed-plant, roles: [flushed-sender], password: {env: PASSWORD}, max-bytes: 1GiB, max-queues: 3, max-links: 50}
  - {name: flushed-watcher, roles: [monitor]}
  - {name: flushed-rotating, roles: [flushed-sender], password: {env: PASSWORD}, old-password: {env: OLD_PASSWORD}}
  - {name: flushed-pod, roles: [monitor], logins: [{issuer: flushed-issuer, sub: pod}]}
  - {name: flushed-staff, roles: [monitor], logins: [{issuer: flushed-issuer, claim: groups, value: ops}]}
  - {name: logged-plant, roles: [logged-sender], password: {env: PASSWORD}, max-bytes: 1GiB, max-queues: 3, max-links: 50}
  - {name: logged-watcher, roles: [monitor]}
  - {name: logged-rotating, roles: [logged-sender], password: {env: PASSWORD}, old-password: {env: OLD_PASSWORD}}
  - {name: logged-pod, roles: [monitor], logins: [{issuer: logged-issuer, sub: pod}]}
  - {name: logged-staff, roles: [monitor], logins: [{issuer: logged-issuer, claim: groups, value: ops}]}
routers:
  - {name: "flushed-edge-*", users: [flushed-plant], addresses: ["flushed-tele.#"]}
  - {name: flushed-router, interior: true}
  - {name: "logged-edge-*", users: [logged-plant], addresses: ["logged-tele.#"]}
  - {name: logged-router, interior: true}
queues:
  - {address: flushed-full, max-messages: 1, max-bytes: 2MiB, max-in-flight: 7, ack-timeout: 1h, max-active-consumers: 1}
  - {address: flushed-retries, redelivery-delay: 36500d}
  - {address: flushed-outbox}
  - {address: logged-full, max-messages: 1, max-bytes: 2MiB, max-in-flight: 7, ack-timeout: 1h, max-active-consumers: 1}
  - {address: logged-retries, redelivery-delay: 36500d}
  - {address: logged-outbox}
brokers:
  - {name: flushed-broker, urls: ["amqp://127.0.0.1:1"], hostname: "vhost:shop", user: posthouse, password: {env: PASSWORD}}
  - {name: logged-broker, urls: ["amqp://127.0.0.1:1"], hostname: "vhost:shop", user: posthouse, password: {env: PASSWORD}}
broker-rules:
  - {name: flushed-out, broker: flushed-broker, mode: out, address: flushed-outbox, broker-address: /queues/out, prefetch: 5}
  - {name: flushed-in, broker: flushed-broker, mode: in, address: flushed-inbox, disabled: true}
  - {name: logged-out, broker: logged-broker, mode: out, address: logged-outbox, broker-address: /queues/out, prefetch: 5}
  - {name: logged-in, broker: logged-broker, mode: in, address: logged-inbox, disabled: true}
