// The tests with RabbitMQ's Go client. They have their own module so that they add nothing to Posthouse's dependencies.
module github.com/posthouse/posthouse/test/e2e/rabbitclient

go 1.26.0

replace github.com/posthouse/posthouse => ../../..

require (
	github.com/Azure/go-amqp v1.7.0
	github.com/posthouse/posthouse v0.0.0
	github.com/rabbitmq/rabbitmq-amqp-go-client v0.4.0
)

require (
	github.com/google/uuid v1.6.0 // indirect
	golang.org/x/sys v0.49.0 // indirect
	google.golang.org/protobuf v1.36.12 // indirect
)
