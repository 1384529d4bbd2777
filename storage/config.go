package storage

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
	"github.com/prometheus/client_golang/prometheus"
)

// FS is an opaque handle to a file system, from Disk or from package storagetest. A Store does all its I/O through Config.FS.
type FS = disk.FS

// Config configures a Store. Dir, Cluster, Node and Fatal are required.
type Config struct {
	Dir     string // data directory; created if missing
	FS      FS     // default: Disk()
	Cluster string // cluster ID; recorded when the directory is created, and verified afterwards
	Node    string // node name; recorded and verified like Cluster

	// Restore opens the directory in order to restore a backup; see restore.go. The directory must be empty, or hold an
	// incomplete restore, which is discarded.
	Restore bool
	// DryRun keeps all changes in memory, and discards them when the Store is closed. The directory is still locked. Nothing
	// frees deleted data during a dry run, so a dry run should write little.
	DryRun bool

	// FeatureLevel is the highest feature level that the Store accepts. Only tests set it; default: FeatureLevel.
	FeatureLevel uint32

	Logger     *slog.Logger          // default: discard
	Registerer prometheus.Registerer // default: no metrics

	// Fatal terminates the process after a failed write or on corrupt data. The function should flush the logger and exit, and
	// must not call the Store, because Pebble's locks may be held. If Fatal returns, the calling goroutine blocks forever,
	// because the failed write would otherwise count as successful.
	Fatal func(msg string, err error)

	SegmentBytes int64 // size at which a log starts a new segment; default 32 MiB
	StateMemory  int64 // bytes per memtable of the state database, which has up to three; default 16 MiB
	Cache        int64 // bytes of block cache; default 16 MiB
	EntryCache   int64 // bytes of recent log entries cached per group; default 4 MiB

	// OpenFiles is the approximate limit on open files. The default is 1024, and the effective minimum is 168.
	OpenFiles int

	// On a small volume, Open lowers the following defaults and the sizes of segments and memtables; see fitVolume.
	Reserve   int64 // size of the reserve file, which is deleted when the disk fills; default 64 MiB, negative for none
	WarnSpace int64 // free bytes below which the SpaceLevel is SpaceWarn; default twice LowSpace
	LowSpace  int64 // free bytes below which the level is SpaceLow; default 1 GiB
	FullSpace int64 // free bytes below which the level is SpaceFull; default 256 MiB

	SpaceInterval     time.Duration // how often free space is polled; default 1 s
	WatermarkInterval time.Duration // how often the record of what has been synced is updated; default 100 ms
	CollectInterval   time.Duration // how often unreferenced data is freed (collect.go); default SpaceInterval
	// SlowDisk is the duration above which a completed sync is logged. An operation that is still blocked is logged after
	// SlowDisk or 2 s, whichever is longer. The default is 500 ms.
	SlowDisk   time.Duration
	ExportIdle time.Duration // an unused Export is closed after this time; default 1 min

	ScrubInterval time.Duration // how often all data is verified, starting at Open. Zero disables scrubbing.
	ScrubRate     int64         // maximum bytes per second that scrubs and Export.Hash read; default 64 MiB
}

const defaultFullSpace = 256 << 20

// fitVolume scales the settings down for a small volume, whose size in bytes is given. Each setting that takes a fixed amount of
// disk space is limited to a share of the volume. Thresholds that the caller has set are kept, and the default for LowSpace is
// never below FullSpace.
//
// For example, a volume of 1 GiB gets segments of 2 MiB, memtables of 8 MiB, a FullSpace of 128 MiB and a LowSpace of 256 MiB. A
// volume of 16 GiB or more gets the plain defaults.
func (c Config) fitVolume(volume int64) Config {
	d := c.withDefaults()
	// Keep segments small, because each group can have two segments on disk that are almost entirely garbage.
	c.SegmentBytes = min(d.SegmentBytes, max(volume/512, 256<<10))
	// Keep memtables small, because a flush needs disk space for a whole memtable.
	c.StateMemory = min(d.StateMemory, max(volume/128, 1<<20))
	c.Reserve = cmp.Or(c.Reserve, min(d.Reserve, volume/16))
	c.FullSpace = cmp.Or(c.FullSpace, min(d.FullSpace, volume/8))
	c.LowSpace = cmp.Or(c.LowSpace, max(min(d.LowSpace, volume/4), c.FullSpace))
	if c.SpaceInterval == 0 && c.FullSpace < defaultFullSpace {
		// Poll more often, because publishers can use up such a small FullSpace within the default interval of a second.
		c.SpaceInterval = 100 * time.Millisecond
	}
	return c
}

// volumeSize returns the size of the volume that holds or will hold c.Dir, or math.MaxInt64 if it is unknown.
func (c Config) volumeSize() int64 {
	if usage, ok := c.volumeUsage(); ok {
		return int64(min(usage.TotalBytes, math.MaxInt64))
	}
	return math.MaxInt64
}

// volumeUsage returns the usage of the volume that holds or will hold c.Dir. ok is false if the usage is unknown.
func (c Config) volumeUsage() (usage vfs.DiskUsage, ok bool) {
	fs := disk.VFS(c.withDefaults().FS)
	for dir := c.Dir; ; dir = fs.PathDir(dir) {
		usage, err := fs.GetDiskUsage(dir)
		if err == nil && usage.TotalBytes > 0 {
			return usage, true
		}
		// A directory that does not exist yet will be on the volume of its closest existing ancestor.
		if !isNotExist(err) || dir == fs.PathDir(dir) {
			return usage, false
		}
	}
}

func (c Config) withDefaults() Config {
	c.FeatureLevel = cmp.Or(c.FeatureLevel, FeatureLevel)
	c.SegmentBytes = cmp.Or(c.SegmentBytes, 32<<20)
	c.StateMemory = cmp.Or(c.StateMemory, 16<<20)
	c.Cache = cmp.Or(c.Cache, 16<<20)
	c.EntryCache = cmp.Or(c.EntryCache, 4<<20)
	c.OpenFiles = cmp.Or(c.OpenFiles, 1024)
	c.Reserve = cmp.Or(c.Reserve, 64<<20)
	c.LowSpace = cmp.Or(c.LowSpace, 1<<30)
	c.WarnSpace = cmp.Or(c.WarnSpace, 2*c.LowSpace)
	c.FullSpace = cmp.Or(c.FullSpace, defaultFullSpace)
	c.SpaceInterval = cmp.Or(c.SpaceInterval, time.Second)
	c.WatermarkInterval = cmp.Or(c.WatermarkInterval, 100*time.Millisecond)
	c.CollectInterval = cmp.Or(c.CollectInterval, c.SpaceInterval)
	c.SlowDisk = cmp.Or(c.SlowDisk, 500*time.Millisecond)
	c.ExportIdle = cmp.Or(c.ExportIdle, time.Minute)
	c.ScrubRate = cmp.Or(c.ScrubRate, 64<<20)
	if disk.IsZero(c.FS) {
		c.FS = Disk()
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return c
}

// Validate applies the defaults to a copy of c, and returns an error that lists the failed checks. Open calls it.
func (c Config) Validate() error {
	c = c.withDefaults()
	var errs []error
	check := func(invalid bool, format string, args ...any) {
		if invalid {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	check(c.Dir == "", "Dir is empty")
	check(c.Cluster == "", "Cluster is empty")
	check(c.Node == "", "Node is empty")
	check(c.Fatal == nil, "Fatal is missing")
	check(c.SegmentBytes < 1<<10 || c.SegmentBytes > 1<<30, "SegmentBytes %d is not between 1 KiB and 1 GiB", c.SegmentBytes)
	check(c.StateMemory < 1<<18, "StateMemory %d is below 256 KiB", c.StateMemory)
	check(c.Cache < 0, "Cache is negative")
	check(c.EntryCache < 0, "EntryCache is negative")
	check(c.FullSpace < 0 || c.LowSpace < c.FullSpace, "LowSpace %d is below FullSpace %d", c.LowSpace, c.FullSpace)
	check(c.WarnSpace < c.LowSpace, "WarnSpace %d is below LowSpace %d", c.WarnSpace, c.LowSpace)
	check(c.SpaceInterval < 0 || c.WatermarkInterval < 0 || c.SlowDisk < 0 || c.ExportIdle < 0 ||
		c.CollectInterval < 0 || c.ScrubInterval < 0, "an interval is negative")
	check(c.ScrubRate < 0, "ScrubRate is negative")
	return errors.Join(errs...)
}
