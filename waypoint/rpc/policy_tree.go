package rpc

// The patterns of a policy are a tree of their segments. A look-up tries at each segment the word itself, then '*', then '#', and goes
// back where one leads nowhere: so what it finds first matches less than whatever else matches, if one does (see Ties).
