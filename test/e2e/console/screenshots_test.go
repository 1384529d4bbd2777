package console

import (
	"bytes"
	"context"
	"math"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/go-rod/rod/lib/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// maxScreenshotSize keeps the README and the repository small.
const maxScreenshotSize = 150 << 10

// TestScreenshots writes the pictures of the manual and the README. They show a shop whose billing service is too slow.
// The pictures differ in every run, so the test cannot compare them, and runs only for "make screenshots".
func TestScreenshots(t *testing.T) {
	if os.Getenv(testenv.UpdateEnv) != "1" {
		t.Skip(`run "make screenshots"`)
	}
	nodes := cluster.Start(t, cluster.Options{}).Nodes
	api := nodes[0].API()
	for _, req := range []admin.CreateSubscriptionRequest{
		{Name: "billing", Address: "orders", Limits: model.Limits{MaxMessages: 4000}},
		{Name: "shipping", Address: "orders", Limits: model.Limits{MaxMessages: 50_000}},
		{Name: "audit", Address: "payments", Limits: model.Limits{MaxMessages: 100_000}},
	} {
		must(api.CreateSubscription(t.Context(), req))(t)
	}
	must(api.CreateQueue(t.Context(), admin.CreateQueueRequest{Address: "emails"}))(t)

	var clients sync.WaitGroup
	t.Cleanup(clients.Wait)
	for _, p := range []struct {
		node    *cluster.Node
		address string
		rate    float64
	}{{nodes[0], "orders", 30}, {nodes[1], "payments", 18}, {nodes[2], "emails", 12}} {
		sender := must(connect(t, p.node, nil).NewSender(t.Context(), p.address, nil))(t)
		clients.Go(func() { publishInWaves(t.Context(), sender, p.rate) })
	}
	for _, c := range []struct {
		node          *cluster.Node
		name, address string
		workTime      time.Duration
	}{
		{nodes[1], "billing", "orders", 65 * time.Millisecond},
		{nodes[2], "shipping", "orders", 0},
		{nodes[0], "emails", "emails", 0},
	} {
		options := &goamqp.ReceiverOptions{Credit: 20}
		if isQueue := c.name == c.address; !isQueue {
			options.Properties = map[string]any{"posthouse:subscription": c.name}
		}
		session := connect(t, c.node, &goamqp.ConnOptions{ContainerID: c.name + "-worker-1"})
		receiver := must(session.NewReceiver(t.Context(), c.address, options))(t)
		clients.Go(func() { consume(t.Context(), receiver, c.workTime) })
	}

	b := open(t, nodes[0])
	check(t, proto.EmulationSetScrollbarsHidden{Hidden: true}.Call(b))
	time.Sleep(105 * time.Second) // nearly fills the charts, which start with a width of two minutes

	b.visit("subscription?name=billing")
	b.see("#why", "Messages arrive faster than they are acknowledged")
	b.see("#consumers", "billing-worker-1")
	b.savePicture("console-subscription.png", "#consumers")

	b.visit("")
	b.see("#tiles", "Healthy")
	b.savePicture("console.png", "#closest")
}

// publishInWaves sends about rate messages per second until sending fails, as it does when ctx ends.
func publishInWaves(ctx context.Context, sender *goamqp.Sender, rate float64) {
	message := goamqp.NewMessage(bytes.Repeat([]byte("x"), 600))
	start := time.Now()
	for next := start; ; time.Sleep(time.Until(next)) {
		// Without waiting for the outcome, so that a slow disk does not lower the rate.
		if _, err := sender.SendWithReceipt(ctx, message, nil); err != nil {
			return
		}
		// Each rate has its own period, so that the waves of the publishers do not coincide.
		wave := 1 + 0.35*math.Sin(next.Sub(start).Seconds()*4/rate)
		next = next.Add(time.Duration(float64(time.Second) / (rate * wave)))
	}
}

// consume accepts each message after workTime, until receiving fails, as it does when ctx ends.
func consume(ctx context.Context, receiver *goamqp.Receiver, workTime time.Duration) {
	for {
		message, err := receiver.Receive(ctx, nil)
		if err != nil {
			return
		}
		time.Sleep(workTime)
		if receiver.AcceptMessage(ctx, message) != nil {
			return
		}
	}
}

// savePicture writes the top of the page, down to the element that lastCard selects, into the manual.
func (b *tab) savePicture(name, lastCard string) {
	b.t.Helper()
	const width, margin = 1400, 15
	bottom := b.MustEval(`selector => Math.round(document.querySelector(selector).getBoundingClientRect().bottom)`, lastCard).Int()
	b.MustSetViewport(width, bottom+margin, 1, false)
	png := must(b.Timeout(timeout).Screenshot(false, nil))(b.t)
	check(b.t, os.WriteFile(filepath.Join(testenv.Root(), "deploy", "docs", "guides", name), png, 0o644))
	if len(png) > maxScreenshotSize {
		b.t.Errorf("%s has %d bytes, want at most %d", name, len(png), maxScreenshotSize)
	}
}
