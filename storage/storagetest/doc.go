// Package storagetest helps test code that uses package storage. It provides an in-memory file system with simulated
// power loss, injected faults, limited space, crash points and corruption.
//
// # Terms
//
//   - class: the purpose of a file in the data directory, such as a log segment or a database table ([Class]).
//   - fault: a rule that fails, delays or blocks the operations of one kind on some classes of file ([Fault]).
//   - crash: a simulated power loss, which can lose unsynced data ([FS.Crash]). A kill keeps all written data ([FS.Kill]).
//   - crash point: a named step in package storage at which a test can simulate a crash ([Points]).
package storagetest
