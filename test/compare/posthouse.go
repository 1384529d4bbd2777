package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// posthouse is a Posthouse cluster. It has the default settings, except for limits that the load would exceed.
type posthouse struct {
	amqpCluster
	api           [3]*admin.Client
	topic         string
	shard         uint32 // stores the topic
	subscriptions int
	follower      int // the node that clients connect to
}

var nodeNames = []string{"a", "b", "c"}

func (p *posthouse) start(binary string, o *options) error {
	p.amqp = freePorts()
	api, raft, router := freePorts(), freePorts(), freePorts()
	common := []string{
		binary, "serve", "--memory=1GiB", fmt.Sprint("--amqp.link-credit=", max(o.window, 1000)),
		"--limits.max-subscriptions=1000000", "--limits.undelete=0s",
		fmt.Sprint("--policies=default-max-messages=1000000000,default-max-bytes=1000GiB,default-max-in-flight=", prefetch),
	}
	for i, name := range nodeNames {
		common = append(common,
			fmt.Sprintf("--cluster.nodes=name=%s,raft=%s,router=%s", name, loopback(raft[i]), loopback(router[i])))
	}
	for i, name := range nodeNames {
		p.api[i] = &admin.Client{URL: "http://" + loopback(api[i]), Timeout: timeout, HTTPClient: httpClient}
		own := []string{
			"--node=" + name, "--data=" + filepath.Join(p.dir, name),
			"--admin.listen=" + loopback(api[i]),
		}
		if p.credentials != nil {
			p.api[i].User = loginUser
			p.api[i].Password = p.credentials.password
		}
		if err := p.add(nil, slices.Concat(common, own, p.accessFlags(i), o.serveFlags)...); err != nil {
			return err
		}
	}
	if err := p.await(timeout, p.ready); err != nil {
		return err
	}
	if found, err := p.chooseTopic(); found || err != nil {
		return err
	}
	p.stop() // new elections take less time than the balancer
	p.nodes = nil
	if err := os.Mkdir(p.dir, 0o700); err != nil {
		return err
	}
	return p.start(binary, o)
}

// accessFlags returns a node's flags for its AMQP listener, TLS and the login.
func (p *posthouse) accessFlags(node int) []string {
	address := loopback(p.amqp[node])
	c := p.credentials
	if c == nil {
		return []string{"--amqp.listen=" + address}
	}
	own := c.nodes[node]
	return []string{
		"--amqp.listen=" + loopback(0), // unused, but it cannot be turned off
		"--amqp.tls.listen=" + address, "--amqp.tls.cert=" + own.Cert, "--amqp.tls.key=" + own.Key,
		"--cluster.tls.cert=" + own.Cert, "--cluster.tls.key=" + own.Key, "--cluster.tls.ca=" + c.caFile,
		"--auth.required=true", "--auth.admin-user=" + loginUser, "--auth.admin-password-file=" + c.passwordFile,
	}
}

// chooseTopic looks for an address whose shard already has its preferred leader. The other shards change leaders after
// ten seconds, which would disturb a measurement.
func (p *posthouse) chooseTopic() (found bool, err error) {
	ctx := context.Background()
	for i := range 10 {
		p.topic = fmt.Sprintf("bench%d.events", i)
		probe := admin.SubscriptionRef{Name: fmt.Sprint("probe-", i)}
		s, err := p.api[0].CreateSubscription(ctx, p.subscriptionRequest(probe.Name))
		if err == nil {
			_, err = p.api[0].DeleteSubscription(ctx, admin.DeleteSubscriptionRequest{SubscriptionRef: probe})
		}
		p.shard, p.follower = s.Shard, int(s.Shard+1)%3
		if err != nil || p.balanced(p.shard) == nil {
			return true, err
		}
	}
	return false, nil
}

// creators is the number of subscriptions that are created concurrently.
const creators = 64

var httpClient = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: creators, IdleConnTimeout: time.Second}}

func (p *posthouse) ready() error {
	for _, api := range p.api {
		if err := api.Ready(context.Background()); err != nil {
			return err
		}
	}
	return nil
}

// balanced returns nil if the Raft groups are led by their preferred nodes. After that, their leadership moves only on
// a failure.
func (p *posthouse) balanced(groups ...uint32) error {
	c, err := p.api[0].Cluster(context.Background())
	for _, g := range c.Groups {
		if want := nodeNames[g.ID%3]; g.Leader != want && slices.Contains(groups, g.ID) {
			return fmt.Errorf("the leader of %s is %q instead of %q", g.Name, g.Leader, want)
		}
	}
	return err
}

// awaitBalance waits until no group is going to change its leader.
func (p *posthouse) awaitBalance() error {
	return p.await(timeout, func() error { return p.balanced(0, 1, 2, 3) })
}

func subscriptionName(i int) string { return fmt.Sprint("sub-", i) }

// subscriptionRequest describes a subscription to the topic. With a login, it belongs to the clients' user.
func (p *posthouse) subscriptionRequest(name string) admin.CreateSubscriptionRequest {
	return admin.CreateSubscriptionRequest{Name: name, Address: p.topic, Owner: p.api[0].User}
}

// createTopic may be called again to add subscriptions.
func (p *posthouse) createTopic(subscriptions int) error {
	var wg sync.WaitGroup
	errs := make([]error, creators)
	for w := range creators {
		wg.Go(func() {
			for i := p.subscriptions + w; i < subscriptions && errs[w] == nil; i += creators {
				request := p.subscriptionRequest(subscriptionName(i))
				_, errs[w] = p.api[0].CreateSubscription(context.Background(), request)
			}
		})
	}
	wg.Wait()
	p.subscriptions = subscriptions
	return cmp.Or(errs...)
}

func (p *posthouse) verify(subscription, published, acknowledged int) error {
	s, err := p.api[0].Subscription(context.Background(), admin.SubscriptionRef{Name: subscriptionName(subscription)})
	if err != nil {
		return err
	}
	if s.Enqueued != uint64(published) || s.Acknowledged != uint64(acknowledged) || s.Dropped != 0 {
		return fmt.Errorf("%d messages were stored, %d acknowledged and %d dropped; want %d, %d and 0",
			s.Enqueued, s.Acknowledged, s.Dropped, published, acknowledged)
	}
	return p.balanced(p.shard)
}

func (p *posthouse) publisher(ctx context.Context, confirm func(error)) (sendFunc, error) {
	return p.sender(ctx, amqp.SenderUnsettled, confirm)
}

func (p *posthouse) leader() (int, error) { return int(p.shard % 3), p.balanced(p.shard) }

// failoverPublisher does not retry, because the publisher's node does.
func (p *posthouse) failoverPublisher(ctx context.Context) (publishFunc, error) {
	return waitingPublisher(ctx, p.publisher)
}

func (p *posthouse) sender(ctx context.Context, mode amqp.SenderSettleMode, confirm func(error)) (sendFunc, error) {
	c, err := p.connect(p.follower, 1, confirm)
	if err != nil {
		return nil, err
	}
	target := publishTarget{address: p.topic, settleMode: mode, durable: p.subscriptions > 0}
	return target.attach(ctx, c, confirm)
}

func (p *posthouse) subscribe(subscription int, r *reader) error {
	links, err := p.attach(subscription, []*reader{r})
	if err == nil {
		links[0].request(noLimit)
	}
	return err
}

// attach attaches a link for each reader to consecutive subscriptions, on one connection and without credit.
func (p *posthouse) attach(first int, readers []*reader) ([]*receiverLink, error) {
	source := &amqp.Source{Address: p.topic, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever}
	return p.receivers(p.follower, readers, func(i int) amqp.Attach {
		name := subscriptionName(first + i)
		return amqp.Attach{
			Name:       name,
			Source:     source,
			Target:     &amqp.Target{},
			Properties: map[amqp.Symbol]any{"posthouse:subscription": name},
		}
	})
}

func (p *posthouse) subscribeDirect(route directRoute, r *reader) error {
	mode := amqp.SenderSettled
	if route.unsettled {
		mode = amqp.SenderUnsettled
	}
	links, err := p.receivers((p.follower+route.hops)%3, []*reader{r}, func(int) amqp.Attach {
		return amqp.Attach{
			Name: "subscriber", SndSettleMode: mode,
			Source: &amqp.Source{Address: p.topic}, Target: &amqp.Target{},
		}
	})
	if err == nil {
		links[0].request(noLimit)
	}
	return err
}

func (p *posthouse) presettledPublisher(ctx context.Context, fail func(error)) (sendFunc, error) {
	return p.sender(ctx, amqp.SenderSettled, fail)
}

func (p *posthouse) unsettledPublisher(ctx context.Context, confirm func(error)) (sendFunc, error) {
	return p.sender(ctx, amqp.SenderUnsettled, confirm)
}

// profile starts a CPU profile and an allocation profile of each node, and returns a function that waits for them.
// The files are named PREFIX.NODE.KIND.pprof.
func (p *posthouse) profile(prefix string, length time.Duration, fail func(error)) (wait func()) {
	var wg sync.WaitGroup
	for i, role := range []string{"client", "follower", "leader"} {
		for kind, path := range map[string]string{"cpu": "profile", "allocs": "allocs"} {
			url := fmt.Sprintf("%s%s%s?seconds=%.0f",
				p.api[(p.follower+i)%3].URL, admin.PathProfiles, path, math.Ceil(length.Seconds()))
			wg.Go(func() {
				if err := p.download(url, fmt.Sprintf("%s.%s.%s.pprof", prefix, role, kind)); err != nil {
					fail(fmt.Errorf("-profile: %s: %w", url, err))
				}
			})
		}
	}
	return wg.Wait
}

func (p *posthouse) download(url, file string) error {
	request, err := http.NewRequest(http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	if p.credentials != nil {
		request.SetBasicAuth(loginUser, p.credentials.password)
	}
	response, err := httpClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}
	data, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}
	return os.WriteFile(file, data, 0o666)
}
