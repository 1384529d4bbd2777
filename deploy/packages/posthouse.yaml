# A single node that listens only on loopback. `man posthouse-serve` lists every setting.
#
# For a cluster, run `posthouse cluster init` and install this node's directory before the first start:
#
#   install -g posthouse -m 0640 posthouse-cluster/NODE/* /etc/posthouse/
data: /var/lib/posthouse
amqp:
  listen: 127.0.0.1:5672
admin:
  listen: 127.0.0.1:8672
metrics:
  listen: 127.0.0.1:9672
