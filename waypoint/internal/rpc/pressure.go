package rpc

import (
	"log/slog"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Level is how close a shard is to running out of disk space or memory.
type Level uint8

// A higher level is worse. The values are part of the wire format.
const (
	LevelOK   Level = 0
	LevelWarn Level = 1 // publishers are warned
	LevelLow  Level = 2 // publishers get less credit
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
	return "full" // A level added by a later version can only be worse.
}

// Pressure describes a shard's shortage of disk space or memory. The zero value means none.
type Pressure struct {
	Level        Level
	Reason       model.Reason // ReasonDisk or ReasonMemory
	RetryAfterMS uint32       // how long refused publishers are asked to wait
	Nodes        string       // the nodes whose disks are full, separated by commas; set only at LevelFull
}

// Log logs the change from previous to p in terms of its effect on publishers.
func (p Pressure) Log(log *slog.Logger, previous Pressure) {
	reason := p.Reason
	if p.Level == LevelOK {
		reason = previous.Reason
	}
	args := []any{"reason", reason.String(), "level", p.Level.String(), "previous", previous.Level.String()}
	if p.Nodes != "" {
		args = append(args, "nodes", p.Nodes)
	}
	switch {
	case p.Level >= LevelFull:
		log.Warn("shard is full; refusing publishes", args...)
	case p.Level == LevelLow:
		log.Warn("shard is low on capacity; reducing publisher credit", args...)
	case previous.Level >= LevelLow:
		log.Info("shard has capacity again; restoring publisher credit", args...)
	case p.Level == LevelWarn:
		log.Warn("shard is running out of capacity; warning publishers", args...)
	default:
		log.Info("shard has capacity again", args...)
	}
}

// Proto returns the wire form of p, or nil if p is zero.
func (p Pressure) Proto() *pb.Pressure {
	if p == (Pressure{}) {
		return nil
	}
	return &pb.Pressure{Level: uint32(p.Level), Reason: uint32(p.Reason), RetryAfterMs: p.RetryAfterMS, Nodes: p.Nodes}
}

// Refusal returns the refusal for a publish at LevelFull. The field Condition is left empty.
func (p Pressure) Refusal() *pb.Refusal {
	return &pb.Refusal{Reason: uint32(p.Reason), RetryAfterMs: p.RetryAfterMS, Nodes: p.Nodes}
}

// PressureFromProto is the inverse of Pressure.Proto.
func PressureFromProto(p *pb.Pressure) Pressure {
	return Pressure{
		Level: Level(p.GetLevel()), Reason: model.Reason(p.GetReason()),
		RetryAfterMS: p.GetRetryAfterMs(), Nodes: p.GetNodes(),
	}
}
