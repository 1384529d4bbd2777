package message

import "testing"

func TestRequeueNamesAQueueByItsAddress(t *testing.T) {
	if !droppedBy("jobs", "jobs", "/jobs") {
		t.Error("/jobs does not name the queue jobs")
	}
	if droppedBy("billing", "orders", "/billing") {
		t.Error("/billing names the subscription billing, but only addresses lose their leading slash")
	}
}
