package shard

import (
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
)

func TestLowMarkIsNinetyPercentOfAnyLimit(t *testing.T) {
	for limit, want := range map[uint64]uint64{1: 0, 10: 9, 15: 13, 1000: 900, 1e19: 9e18} {
		if got := LowMark(limit); got != want {
			t.Errorf("LowMark(%d) = %d, want %d", limit, got, want)
		}
	}
}

func TestOnlyTheLimitsThatAreSetCanBeExceeded(t *testing.T) {
	backlog := Totals{Messages: 12, Bytes: 500}
	for limits, want := range map[model.Limits]Totals{
		{}:                               {},
		{MaxMessages: 12, MaxBytes: 500}: {},
		{MaxMessages: 10}:                {Messages: 2},
		{MaxBytes: 400}:                  {Bytes: 100},
	} {
		if got := Excess(limits, backlog); got != want {
			t.Errorf("%+v: the excess is %+v, want %+v", limits, got, want)
		}
	}
}

func TestDefaultMaxInFlightIsIndependentOfMaxMessages(t *testing.T) {
	for limits, want := range map[model.Limits]int{
		{}:                                 defaultMaxInFlight,
		{MaxMessages: 1}:                   defaultMaxInFlight,
		{MaxMessages: 10, MaxInFlight: 20}: 20,
	} {
		if got := MaxInFlight(limits); got != want {
			t.Errorf("%+v: max-in-flight is %d, want %d", limits, got, want)
		}
	}
}
