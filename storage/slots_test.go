package storage

import (
	"errors"
	"fmt"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
)

var testSlots = slotFormat{name: "slots", magic: "PHTESTS1", size: 8 << 10}

func TestSlotsDetectDamage(t *testing.T) {
	b, err := testSlots.frame(77, []byte("content"))
	must(t, err)
	number, content, err := testSlots.parse(append(b, make([]byte, 100)...))
	if err != nil || number != 77 || string(content) != "content" {
		t.Fatalf("%d %q %v", number, content, err)
	}
	for i := range b {
		bad := append([]byte(nil), b...)
		bad[i] ^= 4
		if _, _, err := testSlots.parse(bad); err == nil {
			t.Fatalf("a flipped bit in byte %d was not detected", i)
		}
		if _, _, err := testSlots.parse(b[:i]); err == nil {
			t.Fatalf("truncation at %d was not detected", i)
		}
	}
	if _, err := testSlots.frame(1, make([]byte, testSlots.size)); err == nil {
		t.Fatal("frame accepted oversized content")
	}
}

// If either slot is damaged, the other one is used, and the next write does not overwrite it.
func TestSlotsSurviveTornWrite(t *testing.T) {
	mem := vfs.NewCrashableMem()
	must(t, testSlots.create(mem, "", 1, []byte("1")))
	sf, _, err := testSlots.open(mem, "")
	must(t, err)
	for i := 2; i <= 4; i++ {
		must(t, sf.write(fmt.Append(nil, i)))
	}
	must(t, sf.close())
	for slot, want := range map[int]string{sf.newest: "3", 1 - sf.newest: "4"} {
		fs := mem.CrashClone(vfs.CrashCloneCfg{})
		tear := func(slot int) {
			t.Helper()
			f, err := fs.OpenReadWrite("slots", vfs.WriteCategoryUnspecified)
			must(t, err)
			_, err = f.WriteAt([]byte{0xff}, int64(slot*testSlots.size)+20)
			must(t, errors.Join(err, f.Sync(), f.Close()))
		}
		open := func(want string) *slotFile {
			t.Helper()
			sf, content, err := testSlots.open(fs, "")
			if err != nil || string(content) != want {
				t.Fatalf("slot %d torn: %q %v, want %s", slot, content, err, want)
			}
			return sf
		}
		tear(slot)
		again := open(want)
		must(t, errors.Join(again.write([]byte("5")), again.close()))
		must(t, open("5").close())
		tear(again.newest)
		must(t, open(want).close())
		tear(1 - again.newest)
		if _, _, err := testSlots.open(fs, ""); !errors.Is(err, ErrCorrupt) {
			t.Errorf("both slots torn: %v", err)
		}
	}
}

// A truncated file is restored to its full length when it is opened.
func TestTruncatedSlotFileIsExtended(t *testing.T) {
	mem := vfs.NewCrashableMem()
	must(t, replaceFile(mem, "", "slots", func() []byte {
		b, err := testSlots.frame(9, []byte("x"))
		must(t, err)
		return b
	}()))
	sf, content, err := testSlots.open(mem, "")
	if err != nil || string(content) != "x" {
		t.Fatalf("%q %v", content, err)
	}
	must(t, sf.close())
	if b, err := readFile(mem, "slots"); err != nil || len(b) != 2*testSlots.size {
		t.Errorf("%d bytes, %v", len(b), err)
	}
}

// failingSyncs is a file whose syncs return the given errors in turn.
type failingSyncs struct {
	vfs.File
	errs []error
}

func (f *failingSyncs) SyncData() error {
	if len(f.errs) == 0 {
		return f.File.SyncData()
	}
	err := f.errs[0]
	f.errs = f.errs[1:]
	return err
}

// A copy-on-write file system may report ENOSPC only at the sync, and the slot is then rewritten. Any other error is
// final.
func TestSlotIsRewrittenAfterSyncENOSPC(t *testing.T) {
	mem := vfs.NewCrashableMem()
	must(t, testSlots.create(mem, "", 1, nil))
	sf, _, err := testSlots.open(mem, "")
	must(t, err)
	writes := 0
	sf.written = func() { writes++ }
	sf.file = &failingSyncs{File: sf.file, errs: []error{syscall.ENOSPC, syscall.ENOSPC}}
	must(t, sf.write([]byte("kept")))
	if writes != 3 {
		t.Errorf("written %d times", writes)
	}
	_, content, err := testSlots.open(mem.CrashClone(vfs.CrashCloneCfg{}), "")
	if err != nil || string(content) != "kept" {
		t.Errorf("after a power loss: %q %v", content, err)
	}
	sf.file = &failingSyncs{File: sf.file, errs: []error{syscall.EIO}}
	for range 2 {
		if err := sf.write([]byte("lost")); !errors.Is(err, syscall.EIO) {
			t.Error(err)
		}
	}
	must(t, sf.close())
}
