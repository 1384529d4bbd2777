package operations

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Manifest returns what operators have configured, sorted by name and without secrets.
func (a *Admin) Manifest(ctx context.Context) (m admin.Manifest, err error) {
	defer a.translate(ctx, &err)
	ctx, cancel := a.readContext(ctx)
	defer cancel()
	access, err := readAuth(ctx, a.cfg.Leaders)
	if err != nil {
		return m, err
	}
	m.Sections = admin.Sections()
	exportAccess(&m, access)

	if m.Policy, err = a.Policy(ctx); err != nil {
		return m, err
	}
	m.Policy.Version = "" // a version would tie the manifest to this cluster's current state
	for _, rule := range m.Policy.BrokerRules {
		rule.Address = operatorAddress(rule.Address)
		m.BrokerRules = append(m.BrokerRules, *withoutGeneratedName(rule, access))
	}

	err = a.listEach(ctx, &pb.ListSubscriptionsRequest{AnyOwner: true}, func(s *pb.SubscriptionInfo) {
		switch limits := rpc.Limits(s.OperatorLimits); {
		case !isConfigured(s):
		case s.HasQueueName():
			m.Queues = append(m.Queues, admin.ManifestQueue{Address: operatorAddress(s.Name), Limits: limits})
		default:
			m.Subscriptions = append(m.Subscriptions, admin.CreateSubscriptionRequest{
				Name: s.Name, Owner: s.Owner, Address: operatorAddress(s.Address), Selector: s.Selector, Shared: s.Shared, Limits: limits,
			})
		}
	})
	slices.SortFunc(m.Queues, func(a, b admin.ManifestQueue) int { return cmp.Compare(a.Address, b.Address) })
	slices.SortFunc(m.Subscriptions, func(a, b admin.CreateSubscriptionRequest) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Owner, b.Owner))
	})
	return m, err
}

func exportAccess(m *admin.Manifest, s *auth.State) {
	for _, name := range slices.Sorted(maps.Keys(s.Roles)) {
		r := s.Roles[name]
		m.Roles = append(m.Roles, admin.CreateRoleRequest{
			Name: name, Send: operatorAddresses(r.Send), Receive: operatorAddresses(r.Receive),
			Create: operatorAddresses(r.Create), CreateQueue: operatorAddresses(r.CreateQueue),
			Forward: operatorAddresses(r.Forward),
		})
	}
	for _, name := range slices.Sorted(maps.Keys(s.Issuers)) {
		m.Issuers = append(m.Issuers, exportIssuer(name, s.Issuers[name]))
	}
	for _, name := range slices.Sorted(maps.Keys(s.Users)) {
		u := s.Users[name]
		m.Users = append(m.Users, admin.ManifestUser{
			Name: name, Roles: u.Roles, Logins: loginViews(u),
			Password: admin.Secret{Keep: u.Password != nil}, OldPassword: admin.Secret{Keep: u.OldPassword != nil},
		})
	}
	for _, serial := range slices.Sorted(maps.Keys(s.RevokedCertificates)) {
		m.RevokedCertificates = append(m.RevokedCertificates, revocationView(serial, s.RevokedCertificates[serial]))
	}
	for _, name := range slices.Sorted(maps.Keys(s.Routers)) {
		grant := grantView(name, s.Routers[name])
		grant.Addresses = operatorAddresses(grant.Addresses)
		m.Routers = append(m.Routers, grant)
	}
	keepSecret := func(secret string) admin.Secret { return admin.Secret{Keep: secret != ""} }
	for _, name := range slices.Sorted(maps.Keys(s.Brokers)) {
		b := s.Brokers[name]
		// Omit Site, the name by which the remote broker knows this cluster. If another cluster applied the manifest, it would
		// get the same name, and consume the messages that are meant for this cluster.
		m.Brokers = append(m.Brokers, admin.ManifestBroker{
			Name: name, URLs: b.URLs, Hostname: b.Hostname, User: b.User,
			Password: keepSecret(b.Password), CA: keepSecret(b.CA), Certificate: keepSecret(b.Certificate), Key: keepSecret(b.Key),
		})
	}
}

// operatorAddress converts a stored address to the form that an operator writes. One leading slash is stripped from an operator's
// input, so the stored address "/a" is written as "//a".
func operatorAddress(address string) string {
	address = strings.ReplaceAll(address, ",/", ",//") // In a comma-separated list, each address needs the extra slash.
	if strings.HasPrefix(address, "/") {
		return "/" + address
	}
	return address
}

func operatorAddresses(addresses []string) (written []string) {
	for _, address := range addresses {
		written = append(written, operatorAddress(address))
	}
	return written
}
