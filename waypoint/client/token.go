package client

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/common/textfile"
)

// TokenFile returns a function for [Options.Token] that reads the token from path at each call. Use it for a token that is
// rotated, such as the projected token of a Kubernetes service account.
func TokenFile(path string) func(context.Context) (string, error) {
	return func(context.Context) (string, error) {
		text, err := textfile.Read(path)
		if err != nil {
			// Omit the path from the error, in case the caller has passed the token itself.
			return "", fmt.Errorf("read the token file: %w", errors.Unwrap(err))
		}
		return strings.TrimSpace(string(text)), nil
	}
}

// withToken returns a copy of o whose Password is a fresh token. It returns o itself if Options.Token is nil.
func (o *Options) withToken(ctx context.Context) (*Options, error) {
	if o.Token == nil {
		return o, nil
	}
	ctx, cancel := context.WithTimeoutCause(ctx, dialTimeout, timeoutError(dialTimeout))
	defer cancel()
	token, err := o.Token(ctx)
	if err != nil {
		return nil, temporary(fmt.Errorf("get a token: %w", err))
	}
	if token == "" {
		return nil, temporary(errors.New("get a token: it is empty; check its file, or the function in Options.Token"))
	}
	// Check the size here, because a node disconnects without an explanation if a token is much longer than 16 KiB.
	const maxTokenBytes = 16 << 10
	if len(token) > maxTokenBytes {
		return nil, permanent(fmt.Errorf("the token has %d bytes, and the limit is %d; have the issuer include fewer claims", len(token), maxTokenBytes))
	}
	fresh := *o
	fresh.Password = token
	return &fresh, nil
}
