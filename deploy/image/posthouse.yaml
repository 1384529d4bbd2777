# The image's default configuration, for a trial. It has no TLS and no login, so the node refuses to start without
# --insecure. For anything else, mount a directory from `posthouse cluster init` at /etc/posthouse.
data: /var/lib/posthouse
amqp:
  listen: "0.0.0.0:5672"
admin:
  listen: "0.0.0.0:8672"
metrics:
  listen: "0.0.0.0:9672"
