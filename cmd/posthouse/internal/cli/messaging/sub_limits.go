package messaging

import (
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/client"
)

// This file converts a subscription's limits for package client, and for the example programs that --print writes (printSnippet).

// property is one limit as an AMQP link property, such as posthouse:max-messages.
type property struct {
	Key    string
	Number int64
	Text   string // the limit's value if it is a word; Number is then unused
	Flag   string // the same limit as a command-line flag
}

// limitProperties returns a link property for each limit that is set, sorted by key.
func limitProperties(l model.Limits) (list []property) {
	for _, f := range model.LimitFields() {
		p := property{Key: "posthouse:" + f.Name, Flag: "--" + f.Name + " " + f.Get(&l)}
		switch text := f.Get(&l); text {
		case "":
			continue
		case f.Keyword(), "on":
			p.Text = text
		default:
			p.Number = int64(*f.At(&l))
		}
		list = append(list, p)
	}
	if name := l.Overflow.String(); name != "" {
		list = append(list, property{Key: "posthouse:overflow", Text: name, Flag: "--overflow " + name})
	}
	slices.SortFunc(list, func(a, b property) int { return strings.Compare(a.Key, b.Key) })
	return list
}

// clientField returns the name of a limit's field in client.Limits, and the factor that converts from the unit of model.Limits.
func clientField(f model.LimitField) (name string, unit int64) {
	name = strings.ToUpper(f.Name[:1]) + f.JSONName()[1:]
	if f.Unit == model.Millis {
		return name, int64(time.Millisecond)
	}
	return name, 1
}

func clientLimits(l model.Limits) client.Limits {
	converted := client.Limits{Overflow: client.Overflow(l.Overflow.String())}
	for _, f := range model.LimitFields() {
		name, unit := clientField(f)
		value := int64(client.Unlimited)
		if n := *f.At(&l); n != model.Unlimited {
			value = int64(min(n, uint64(math.MaxInt64/unit))) * unit
		}
		reflect.ValueOf(&converted).Elem().FieldByName(name).SetInt(value)
	}
	return converted
}

// goLimits returns the Go source of each limit that is set, such as "MaxAge = 36 * time.Hour".
func goLimits(l model.Limits) (assignments []string) {
	for _, f := range model.LimitFields() {
		name, _ := clientField(f)
		switch n := *f.At(&l); {
		case n == 0:
		case n == model.Unlimited:
			assignments = append(assignments, name+" = client.Unlimited")
		case f.Unit == model.Switch && n == model.On:
			assignments = append(assignments, name+" = client.On")
		case f.Unit == model.Switch:
			assignments = append(assignments, name+" = client.Off")
		case f.Unit == model.Millis:
			assignments = append(assignments, name+" = "+goDuration(time.Duration(n)*time.Millisecond))
		default:
			assignments = append(assignments, fmt.Sprintf("%s = %d", name, n))
		}
	}
	if mode := l.Overflow.String(); mode != "" {
		assignments = append(assignments, fmt.Sprintf("Overflow = %q", mode))
	}
	return assignments
}

func goDuration(d time.Duration) string {
	switch {
	case d%time.Hour == 0:
		return fmt.Sprintf("%d * time.Hour", d/time.Hour)
	case d%time.Second == 0:
		return fmt.Sprintf("%d * time.Second", d/time.Second)
	}
	return fmt.Sprintf("%d * time.Millisecond", d/time.Millisecond)
}
