// Package routertest runs whole routers for the tests of package router and its components. It also provides clients, a fake
// store and an in-memory network. Because routertest imports router, only external test packages can use routertest. Tests use a
// dot import:
//
//	Simulate(t, func(t *testing.T) {
//		routers := Start(t, Plain, Plain)
//		news := Receiver(t, routers[1], "news", 10)
//		Reaches(t, routers[0], "news", 1)
//		...
//	})
package routertest
