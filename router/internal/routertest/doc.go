// Package routertest runs whole routers for the tests of package router and of its components. It also has clients, a fake store
// and a network in memory. Only external test packages can use it, because it imports router. They import it with a dot.
//
//	Simulate(t, func(t *testing.T) {
//		routers := Start(t, Plain, Plain)
//		news := Receiver(t, routers[1], "news", 10)
//		Reaches(t, routers[0], "news", 1)
//		...
//	})
package routertest
