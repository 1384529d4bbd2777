package node

import (
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG13DeadLettersFollowThePermission(t *testing.T) {
	t.Parallel()
	n := start(t, "--amqp.plain-without-tls=true",
		"--policies", "pattern=own.*,dead-letter-address=failed.${user},dead-letter-expired=true",
		"--policies", "pattern=shared,dead-letter-address=dead,dead-letter-expired=true",
		"--policies", "pattern=jobs.*,type=queue,dead-letter-address=failed.${user},dead-letter-expired=true,default-max-age=1ms",
		"--policies", "pattern=failed.#,type=queue", "--policies", "pattern=dead,type=queue")
	api := n.client()
	ctx := t.Context()
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	everywhere := []string{"#"}
	bob := managerWith(t, n, admin.CreateRoleRequest{Name: "bob", Receive: everywhere, Create: everywhere, CreateQueue: everywhere})
	bob.want("PUT /queues/own.queue", argument("x-message-ttl", int64(1)), "201", "")
	bob.want("PUT /queues/own.bound", argument("x-message-ttl", int64(1)), "201", "")
	bob.want("POST /bindings", binding("amq.direct", "own.bound", "key"), "204", "")
	bob.want("PUT /queues/jobs.declared", plainQueue, "201", "")
	for _, address := range []string{"own.topic", "shared"} {
		create := admin.CreateSubscriptionRequest{Name: address, Address: address, Owner: "bob"}
		create.Limits.MaxAgeMS = 1
		must(api.CreateSubscription(ctx, create))
	}

	drops := map[string]admin.DropGroup{} // by address
	for _, step := range []struct {
		name      string
		receive   []string
		address   string
		wantMoved bool
	}{
		{"permitted", []string{"own.topic", "failed.bob"}, "own.topic", true},
		{"revoked", []string{"failed.bob"}, "own.topic", false},
		{"without any permission", []string{}, "own.topic", false},
		{"given back", []string{"own.topic"}, "own.topic", true},
		{"a shared queue that bob can read", []string{"dead"}, "shared", false},
		{"a shared queue that bob cannot read", []string{"failed.bob"}, "shared", true},
		{"a queue that bob has defined", []string{"failed.#"}, "own.queue", false},
		{"the same, but bob cannot read its dead letters", []string{"failed.bob"}, "own.queue", true},
		{"a queue that bob has bound", []string{"exchanges/#"}, "own.bound", true},
		{"the same, without any permission", []string{}, "own.bound", false},
		{"a queue that bob has only used first", []string{"failed.#"}, "jobs.declared", true},
	} {
		must(api.UpdateRole(ctx, admin.UpdateRoleRequest{Name: "bob", Receive: &step.receive}))
		target := step.address
		if step.address == "own.bound" {
			target = "exchanges/amq.direct/key"
		}
		must(api.Publish(ctx, admin.PublishRequest{Address: target, Text: step.name}))
		before := drops[step.address]
		waitFor(t, "the message is in the drop log", func() bool {
			log, err := api.Drops(ctx, admin.DropsRequest{Name: step.address})
			drops[step.address] = log.Total
			return err == nil && log.Total.Messages > before.Messages
		})
		if moved := drops[step.address].Moved > before.Moved; moved != step.wantMoved {
			t.Errorf("%s: the message was moved: %t, want %t", step.name, moved, step.wantMoved)
		}
	}
}
