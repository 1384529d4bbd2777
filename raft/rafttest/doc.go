// Package rafttest supports tests of in-process clusters. It has an in-memory network whose links can be blocked in one
// direction or delayed, and wall clocks that can be skewed.
package rafttest
