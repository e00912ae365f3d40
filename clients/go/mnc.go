// Package mnc is the Go client of mnc: consume a collection's changes in order, or get an error.
//
// [Worker] shares a collection's changes among the replicas of a service. [ChangeFollower] returns
// them to one reader that stores its own position, and [Follower] returns the messages themselves.
// [Decode] turns a message of any other consumer into a [Change].
package mnc
