package rpc

// Sizes and durations are written alike wherever a limit can be: in the configuration, on the command line, in the admin API and in
// link properties.
