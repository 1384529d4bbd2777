package messaging

import (
	"slices"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/router/model"
)

type property struct {
	Key    string
	Number int64
	Text   string // replaces Number if not empty
	Flag   string // the same limit as a command-line flag
}

// linkLimits returns the link properties that request the limits.
func linkLimits(l model.Limits) map[string]any {
	properties := map[string]any{}
	for _, p := range limitProperties(l) {
		if properties[p.Key] = p.Number; p.Text != "" {
			properties[p.Key] = p.Text
		}
	}
	return properties
}

// limitProperties returns a link property for each limit that is set, sorted by key.
func limitProperties(l model.Limits) (list []property) {
	for _, f := range model.LimitFields() {
		p := property{Key: "posthouse:" + f.Name, Flag: "--" + f.Name + " " + f.Get(&l)}
		switch n := *f.At(&l); n {
		case 0:
			continue
		case model.Unlimited:
			p.Text = "none"
		default:
			p.Number = int64(n)
		}
		list = append(list, p)
	}
	if name := l.Overflow.String(); name != "" {
		list = append(list, property{Key: amqpclient.PropOverflow, Text: name, Flag: "--overflow " + name})
	}
	slices.SortFunc(list, func(a, b property) int { return strings.Compare(a.Key, b.Key) })
	return list
}

// grantedLimits returns the limits in the properties of an attach response.
func grantedLimits(properties map[string]any) (l model.Limits) {
	for _, f := range model.LimitFields() {
		*f.At(&l), _ = properties["posthouse:"+f.Name].(uint64)
	}
	overflow, _ := properties[amqpclient.PropOverflow].(string)
	l.Overflow, _ = model.ParseOverflow(overflow)
	return l
}
