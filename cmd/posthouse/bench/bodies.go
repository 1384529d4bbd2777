package bench

// The bodies vary because a body of zeros, or one body sent repeatedly, would compress to almost nothing and hide the cost of
// storage.

import (
	"fmt"
	"math/rand/v2"
	"strings"
)

// MinBodySize is the size of the smallest body, in bytes.
const MinBodySize = 16

// bodyCount returns how many different bodies of the given size to generate: about 16 MiB of them, but from 3 to 16,384. The aim
// is that a body repeats too rarely for a compressor to find the repetition.
func bodyCount(size int) int { return min(max(16<<20/size, 3), 1<<14) }

// RandomBodies returns a set of incompressible bodies of size bytes each. The result is the same on every call.
func RandomBodies(size int) [][]byte {
	source := rand.NewChaCha8([32]byte{})
	bodies := make([][]byte, bodyCount(size))
	for i := range bodies {
		bodies[i] = make([]byte, size)
		_, _ = source.Read(bodies[i]) // never fails
	}
	return bodies
}

// JSONBodies returns a set of JSON objects of size bytes each. size must be at least MinBodySize. The objects resemble the
// notifications of a cloud platform: recurring keys and words, with unique identifiers, times and numbers. The result is the same
// on every call.
func JSONBodies(size int) [][]byte {
	r := rand.New(rand.NewPCG(1, 2))
	bodies := make([][]byte, bodyCount(size))
	for i := range bodies {
		b := append(make([]byte, 0, size), '{')
		for n := 0; ; n++ {
			f := jsonField(r, n)
			if len(b)+len(f)+MinBodySize-1 > size {
				break
			}
			b = append(b, f...)
		}
		// The last field pads the object to its size.
		b = append(b, `"id":"`...)
		for len(b) < size-len(`"}`) {
			b = append(b, "0123456789abcdef"[r.IntN(16)])
		}
		bodies[i] = append(b, `"}`...)
	}
	return bodies
}

var (
	objects = strings.Fields("instance volume network port image flavor project user router subnet snapshot host")
	states  = strings.Fields("active building stopped error available in-use attaching deleted migrating")
)

// jsonField returns the n-th member of an object, followed by a comma.
func jsonField(r *rand.Rand, n int) string {
	const kinds = 6
	object := objects[n/kinds%len(objects)]
	if repeat := n / kinds / len(objects); repeat > 0 {
		object += fmt.Sprint(repeat)
	}
	switch n % kinds {
	case 0:
		return fmt.Sprintf(`"%s_state":%q,`, object, states[r.IntN(len(states))])
	case 1:
		return fmt.Sprintf(`"%s_id":"%08x-%04x-%04x-%04x-%012x",`,
			object, r.Uint32(), r.IntN(1<<16), r.IntN(1<<16), r.IntN(1<<16), r.Uint64()>>16)
	case 2:
		return fmt.Sprintf(`"%s_updated_at":"2026-03-14T09:%02d:%02d.%06dZ",`,
			object, r.IntN(60), r.IntN(60), r.IntN(1e6))
	case 3:
		return fmt.Sprintf(`"%s_host":"compute-%03d.zone-%d.example.com",`, object, r.IntN(500), r.IntN(3))
	case 4:
		return fmt.Sprintf(`"%s_usage":{"vcpus":%d,"memory_mb":%d},`, object, 1<<r.IntN(6), 512<<r.IntN(8))
	default:
		return fmt.Sprintf(`"%s_address":"10.%d.%d.%d",`, object, r.IntN(4), r.IntN(256), r.IntN(256))
	}
}
