package demo

import (
	"fmt"
	"text/tabwriter"
	"time"
)

// report prints the totals, and returns an error if a guarantee was broken.
func (d *demo) report() error {
	t := d.ledger.totals()
	stored := t.accepted + t.unknownDelivered
	d.say("")
	w := tabwriter.NewWriter(d.out, 0, 0, 2, ' ', 0)
	row := func(name string, value any, note string) { fmt.Fprintf(w, "%s\t%v\t%s\n", name, value, note) }
	row("published", t.sent, "by three publishers")
	row("accepted", t.accepted, "stored on a quorum")
	row("rejected", t.rejected, "")
	row("unknown", t.unknown, fmt.Sprintf("their publisher's node (%s) was killed; %d of them were stored", d.killed, t.unknownDelivered))
	row("delivered", t.delivered, "to "+subscription+", in the order sent")
	row("lost", t.lost, "accepted but not delivered")
	row("duplicated", t.duplicated, "")
	row(limited+" received", d.small.kept, fmt.Sprintf("its limit is %d", limitedKeeps))
	row(limited+" dropped", d.small.told, fmt.Sprintf("as reported to it: %d + %d = %d stored", d.small.kept, d.small.told, stored))
	row("time", time.Since(d.began).Round(100*time.Millisecond), "")
	if err := w.Flush(); err != nil {
		return err
	}
	if !t.ok() {
		return fmt.Errorf("a guarantee was broken: %d messages lost, %d duplicated, %d out of order, %d unexpected",
			t.lost, t.duplicated, t.reordered, t.unexpected)
	}
	if d.small.kept > limitedKeeps || d.small.kept+int(d.small.told) != stored {
		return fmt.Errorf("the received and dropped messages of %s do not match its limit and the %d stored messages", limited, stored)
	}
	d.say("Nothing lost, nothing duplicated, everything in order.")
	return nil
}
