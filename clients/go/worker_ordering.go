// Gives a change the key that the option OrderBy chooses.

package mnc

// setOrderKey calls orderBy for a document's change. isRaw is the option AcceptUnreadable.
func (e *entry) setOrderKey(orderBy func(Change) (string, error), isRaw bool) {
	if e.header("Mnc-Payload") != "" {
		e.key = "" // the payload isn't fetched yet, so only a barrier is safe
		return
	}
	change := e.change
	if change.Err != nil && !isRaw {
		change = asOutboxMessage(e.message, change)
	}
	e.orderErr = <-callSafely(func() error {
		key, err := orderBy(change)
		if key != "" && err == nil {
			e.orderKey = "$" + key // no collection's name has a $
		}
		return err
	})
}
