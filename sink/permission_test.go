package sink

import (
	"errors"
	"strings"
	"testing"
)

func TestPermissionHintNamesTheDeniedSubject(t *testing.T) {
	t.Parallel()

	for violation, want := range map[string]string{
		`Publish to "$JS.API.STREAM.INFO.probe"`:                  "publish to $JS.API.STREAM.INFO.probe",
		`Publish to "$JS.hub.API.STREAM.MSG.GET.OUTBOX"`:          "publish to $JS.hub.API.STREAM.MSG.GET.OUTBOX",
		`Publish to "$JS.API.CONSUMER.CREATE.OUTBOX.x7Kq2"`:       "publish to $JS.API.CONSUMER.CREATE.OUTBOX.>",
		`Publish to "shop.order.placed"`:                          "publish to shop.order.placed",
		`Publish to "shop.eu.probe.probe"`:                        "publish to shop.eu.>",
		`Subscription to "_INBOX.Zf0pQ3mK8sLw1xYt5NvB2c.*"`:       "subscribe to _INBOX.>",
		`Subscription to "reply.shop.Zf0pQ3mK8sLw1xYt5NvB2c.1.>"`: "subscribe to reply.shop.>",
	} {
		hint := permissionHint(errors.New("nats: permissions violation: Permissions Violation for " + violation))

		if got, _, _ := strings.Cut(hint, ","); got != "allow this user to "+want {
			t.Errorf("%s: the hint is %q, want %q", violation, hint, want)
		}
	}
}
