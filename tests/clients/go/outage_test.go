// go-redis with its default options, while the node REDIS_LEADER reaches no follower.
package clients

import (
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
)

func tellFollowers(t *testing.T, signal syscall.Signal) {
	for word := range strings.FieldsSeq(os.Getenv("FOLLOWER_PIDS")) {
		pid, err := strconv.Atoi(word)
		if err != nil || syscall.Kill(pid, signal) != nil {
			t.Errorf("cannot signal %q", word)
		}
	}
}

func TestPipelineCountsOnce(t *testing.T) {
	const commands = 200
	client := redis.NewClient(&redis.Options{Addr: strings.TrimPrefix(os.Getenv("REDIS_LEADER"), "redis://")})
	if err := client.Set(t.Context(), "visits", 0, 0).Err(); err != nil {
		t.Fatal(err)
	}

	tellFollowers(t, syscall.SIGSTOP)
	outageEnd := time.After(7 * time.Second)
	resumed := make(chan struct{})
	go func() {
		<-outageEnd
		tellFollowers(t, syscall.SIGCONT)
		close(resumed)
	}()

	pipeline := client.Pipeline()
	for range commands {
		pipeline.Incr(t.Context(), "visits")
	}
	replies, _ := pipeline.Exec(t.Context())
	<-resumed

	mayBeApplied := 0
	for _, reply := range replies {
		if reply.Err() == nil || strings.HasPrefix(reply.Err().Error(), "UNKNOWN") {
			mayBeApplied++
		}
	}
	count, err := client.Get(t.Context(), "visits").Int()
	if err != nil || count > mayBeApplied {
		t.Fatalf("the counter is %d after at most %d increments (%v)", count, mayBeApplied, err)
	}
}
