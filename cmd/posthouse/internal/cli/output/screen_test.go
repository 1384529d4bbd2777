package output

import (
	"io"
	"os"
	"testing"
)

// Clearing directly after a line that fills its row would erase the line's last character.
func TestDrawClearsEachRowBeforeWritingIt(t *testing.T) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	if err := (Screen{w}).Draw([]string{"first", "last"}); err != nil {
		t.Fatal(err)
	}
	w.Close()
	got, err := io.ReadAll(r)
	if want := toTop + clearLine + "first\r\n" + clearRest + "last"; err != nil || string(got) != want {
		t.Errorf("got %q, %v; want %q", got, err, want)
	}
}
