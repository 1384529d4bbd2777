apiVersion: v2
name: posthouse
description: A Posthouse cluster, an AMQP 1.0 router with a replicated message store
type: application
version: 0.2.0
kubeVersion: ">=1.25.0-0"
keywords: [amqp, messaging, queue]
sources: [https://github.com/posthouse/posthouse]
