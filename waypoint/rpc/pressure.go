package rpc

import (
	"log/slog"

	"github.com/posthouse/posthouse/waypoint/model"
)

// Level says how near a shard is to not being able to keep more.
type Level uint8

// Levels. Numbers are part of the format, and a higher one is worse.
const (
	LevelOK   Level = 0
	LevelWarn Level = 1 // publishers are told, and nothing else changes
	LevelLow  Level = 2 // publishers have less credit, and nothing is refused
	LevelFull Level = 3 // publishes are refused
)

func (l Level) String() string {
	switch l {
	case LevelOK:
		return "ok"
	case LevelWarn:
		return "warn"
	case LevelLow:
		return "low"
	}
	return "full" // what a later version adds can only be worse
}

// Pressure says why publishers of a shard are warned, have less credit, or are refused: the nodes that keep it run out of something.
type Pressure struct {
	Level        Level
	Reason       model.Reason // of what: ReasonDisk, ReasonMemory; 0 at LevelOK
	RetryAfterMS uint32       // told to publishers that are refused
}

// Log tells people what v means for publishers, and what it meant before.
func (v *Pressure) Log(log *slog.Logger, was Pressure) {
	reason := v.Reason
	if v.Level == LevelOK {
		reason = was.Reason
	}
	args := []any{"reason", reason.String(), "level", v.Level.String(), "was", was.Level.String()}
	switch {
	case v.Level >= LevelFull:
		log.Warn("publishes are refused", args...)
	case v.Level == LevelLow:
		log.Warn("publishers have less credit", args...)
	case was.Level >= LevelLow:
		log.Info("publishers have their credit again", args...)
	case v.Level == LevelWarn:
		log.Warn("room for messages is getting short: publishers are told", args...)
	default:
		log.Info("there is room for messages again", args...)
	}
}

func (v *Pressure) appendTo(b []byte) []byte {
	return appendUint(append(b, byte(v.Level), byte(v.Reason)), uint64(v.RetryAfterMS))
}

// decode reads one, or leaves it as it is where the message ends: it came later than the fields before it.
func (v *Pressure) decode(r *reader) {
	if len(r.b) == 0 {
		return
	}
	v.Level = Level(r.byte())
	v.Reason = model.Reason(r.byte())
	v.RetryAfterMS = r.uint32()
}
