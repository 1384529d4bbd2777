package main

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"time"
)

// This file is compiled with each Go program of the documentation. hooks.py is the same for Python.

// expand fills in the nodes' addresses.
func expand(urls string) string { return os.ExpandEnv(urls) }

// doJob stands for the application's work.
func doJob(body []byte) error {
	fmt.Printf("started: %s\n", body)
	if bytes.Contains(body, []byte("poison")) {
		return errors.New("the job has failed")
	}
	if bytes.Contains(body, []byte("slow")) {
		time.Sleep(7 * time.Second)
	}
	fmt.Printf("done: %s\n", body)
	return nil
}
