package demo

import (
	"context"
	"fmt"
	"os/exec"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/manifest"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// keep prepares the cluster to be left running: it restarts the killed node and starts the background traffic.
func (d *demo) keep(ctx context.Context) error {
	c := d.cluster
	d.printf("\nRestarting node %s, and starting background traffic", d.killed.name)
	if err := d.killed.start(c.binary, true); err != nil {
		return err
	}
	if err := c.waitReady(ctx); err != nil {
		return err
	}
	if err := c.waitHealthy(ctx); err != nil {
		return err
	}
	policy, err := manifest.ReadPolicy("demo policy", []byte(trafficPolicy))
	if err != nil {
		return err
	}
	if _, err := c.nodes[0].client().SetPolicy(ctx, admin.SetPolicyRequest{Policy: policy}); err != nil {
		return fmt.Errorf("apply the policy: %w", err)
	}
	traffic := exec.Command(c.binary, "demo")
	for _, n := range c.nodes {
		traffic.Args = append(traffic.Args, "--traffic", n.amqp)
	}
	traffic.SysProcAttr = processAttributes(true)
	if err := traffic.Start(); err != nil {
		return fmt.Errorf("start the background traffic: %w", err)
	}
	d.printNextSteps(traffic.Process.Pid)
	return nil
}

func (c *cluster) waitHealthy(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	for {
		s, err := c.status(ctx)
		if err == nil && s.Degraded {
			err = fmt.Errorf("the cluster is not healthy: %s", s.Conditions[0].Message)
		}
		if err == nil || !tick.Sleep(ctx, 100*time.Millisecond) {
			return err
		}
	}
}

func (d *demo) printNextSteps(trafficPID int) {
	d.printf("The cluster is still running (data and logs in %s):", d.cluster.dir)
	for _, n := range d.cluster.nodes {
		d.printf("  node %s   amqp://%s   http://%s   pid %d", n.name, n.amqp, n.admin, n.cmd.Process.Pid)
	}
	n := d.cluster.nodes[0]
	d.printf("\nWatch it in the web console:\n\n    http://%s/console/\n", n.admin)
	d.printf("Three commands to try:\n  %[1]s cluster status --api http://%[2]s\n  %[1]s sub news --durable me --url amqp://%[3]s\n"+
		"  %[1]s pub news hello --url amqp://%[3]s", d.cluster.binary, n.admin, n.amqp)
	// The printed command retries rm, because the killed nodes may still be writing for a moment.
	d.printf("To end it: kill -9 %d%s; until rm -rf %s; do sleep 1; done", trafficPID, d.cluster.pids(), d.cluster.dir)
}
