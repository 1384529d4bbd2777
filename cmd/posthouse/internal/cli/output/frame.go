package output

import (
	"encoding/hex"
	"fmt"
	"io"
	"strconv"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// PrintFrame prints one trace entry as text.
func PrintFrame(out, stderr io.Writer, f *admin.Frame) error {
	if f.Dropped > 0 {
		fmt.Fprintf(stderr, "-- %s frames skipped: they arrived too fast\n", human.Count(f.Dropped))
	}
	if f.Ended != "" {
		fmt.Fprintf(stderr, "-- %s\n", f.Ended)
	}
	if f.Performative == "" {
		return nil
	}
	payload := ""
	if f.Payload > 0 {
		payload = fmt.Sprintf(" payload=(%d-bytes)", f.Payload)
		if head, err := hex.DecodeString(f.PayloadHead); err == nil && len(head) > 0 {
			payload += " " + strconv.Quote(string(head))
		}
	}
	_, err := fmt.Fprintf(out, "%s %-6s %3d %s%s\n", f.Time.Local().Format("15:04:05.000000"), f.From, f.Channel, f.Text, payload)
	return err
}
