package amqpshard

import (
	"errors"
	"fmt"

	amqp "github.com/rabbitmq/amqp091-go"
)

// needs names the missing permission if the broker has denied access to the resource. RabbitMQ 3.10 does not.
func needs(err error, permission, resource string) error {
	_, named := errors.AsType[*permissionError](err)
	if named || !isRefused(err, amqp.AccessRefused, "'"+resource+"'") {
		return err
	}
	return &permissionError{permission: permission, resource: resource, cause: err}
}

type permissionError struct {
	permission, resource string
	cause                error
}

func (e *permissionError) Error() string {
	return fmt.Sprintf("the RabbitMQ user needs %s permission on %q: %v", e.permission, e.resource, e.cause)
}

func (e *permissionError) Unwrap() error { return e.cause }
