package raftkv

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"

	pb "raft-kv.example/raftkv/raftkvpb"
)

// ErrInvalidSpec means that the spec of a stored object does not fit the type of its kind.
var ErrInvalidSpec = errors.New("invalid spec")

// Store is a [*Client], or a [*Leader], whose writes are fenced and shown by its cache at once.
type Store interface {
	client() *Client
	batch(ctx context.Context, changes ...*Change) (*pb.ApplyResponse, error)
	setStatus(ctx context.Context, request *pb.SetObjectStatusRequest) error
}

// Kind describes the objects whose specs have the type S. A spec is stored as JSON, except that a
// []byte is stored as it is. The specs of the kind "secret" are encrypted.
type Kind[S any] struct {
	Name string
	// Indexes are added by a [Controller] of this kind, or by [Kind.AddIndexes].
	Indexes []Index
}

// Index is an index of a kind. The cluster stores it, so it holds for all writers.
type Index struct {
	// Name selects it in [ByIndex]. The index "replicas" has the wanted number of tasks, with which
	// the console and `raft-kv status` show what is missing.
	Name string
	// Path is a JSON pointer into the spec, in which an array stands for each of its items.
	Path string
	// Unique rejects an object if another one has one of its values.
	Unique bool
	// RefersTo is a kind, if the values are the IDs of objects that must exist.
	RefersTo string
}

// Object is an object with a decoded spec. It is the caller's own copy.
type Object[S any] struct {
	// ID is generated, unless it is set for [Kind.Create].
	ID string
	// Name is unique within the kind.
	Name   string
	Labels map[string]string
	// Refs are objects that can't be deleted while this one refers to them.
	Refs []*Ref
	Spec S
	// Status has any format. Only [Kind.SetStatus] changes it.
	Status []byte
	// Version is the revision of the last change, except for changes of the status.
	Version int64

	// stored is the spec as it was read, with the fields that S does not have.
	stored []byte
}

// Ref returns the reference to an object, for a task or another object.
func (k Kind[S]) Ref(id string) *Ref { return &Ref{Kind: k.Name, Id: id} }

// AddIndexes adds the indexes that the cluster does not have yet. If existing objects violate one,
// the cluster raises an alert.
func (k Kind[S]) AddIndexes(ctx context.Context, store Store) error {
	for _, index := range k.Indexes {
		_, err := pb.NewStateServiceClient(store.client()).AddIndex(ctx, &pb.AddIndexRequest{
			Kind:     k.Name,
			Name:     index.Name,
			Path:     index.Path,
			Unique:   index.Unique,
			RefersTo: index.RefersTo,
		})
		if err != nil {
			return fmt.Errorf("index %s of the kind %s: %w", index.Name, k.Name, err)
		}
	}
	return nil
}

func (k Kind[S]) kindName() string { return k.Name }

// Get reads the object with this name from the cluster. It fails with [ErrNotFound] or
// [ErrInvalidSpec].
func (k Kind[S]) Get(ctx context.Context, store Store, name string) (*Object[S], error) {
	request := &pb.GetObjectRequest{Kind: k.Name, Name: name}
	response, err := pb.NewStateServiceClient(store.client()).GetObject(ctx, request)
	if err != nil {
		return nil, err
	}
	return k.decode(response.Object)
}

// Cached returns the object with this ID from the cache of a controller that has this kind. It fails
// with [ErrNotFound] or [ErrInvalidSpec].
func (k Kind[S]) Cached(leader *Leader, id string) (*Object[S], error) {
	object, isCached := leader.cache.object(k.Name, id)
	switch {
	case !isCached:
		return nil, rejected("the controller does not have the kind %s; add it to Uses", k.Name)
	case object == nil:
		cause := fmt.Errorf("there is no %s %s", k.Name, id)
		return nil, &Error{Outcome: ErrRejected, Reason: "ObjectNotFound", cause: cause}
	}
	return k.decode(object)
}

// Filter selects objects for [Kind.List].
type Filter func(*pb.ListObjectsRequest)

// ByLabel selects the objects with this label.
func ByLabel(name, value string) Filter {
	return func(request *pb.ListObjectsRequest) { request.Label = &pb.StateLabel{Name: name, Value: value} }
}

// ByIndex selects the objects that have this value in an index.
func ByIndex(name, value string) Filter {
	return func(request *pb.ListObjectsRequest) { request.Index = &pb.StateLabel{Name: name, Value: value} }
}

// List reads the objects that filter selects, or all if it is nil, at one revision. It goes on after
// [ErrInvalidSpec], and ends after any other error.
func (k Kind[S]) List(ctx context.Context, store Store, filter Filter) iter.Seq2[*Object[S], error] {
	return func(yield func(*Object[S], error) bool) {
		request := &pb.ListObjectsRequest{Kind: k.Name}
		if filter != nil {
			filter(request)
		}

		for {
			page, err := pb.NewStateServiceClient(store.client()).ListObjects(ctx, request)
			if err != nil {
				yield(nil, err)
				return
			}
			for _, object := range page.Objects {
				if !yield(k.decode(object)) {
					return
				}
			}
			if request.After = page.Next; len(page.Next) == 0 {
				return
			}
		}
	}
}

// Create stores a new object, and sets its ID and version. It fails with [ErrExists]. Since the ID
// is set first, the call can be repeated after [ErrUnknownOutcome].
func (k Kind[S]) Create(ctx context.Context, store Store, object *Object[S]) error {
	if object.ID == "" {
		random := make([]byte, 8)
		rand.Read(random)
		object.ID = hex.EncodeToString(random)
	}
	return k.write(ctx, store, object, func(encoded *pb.StateObject) *Change {
		return &Change{Change: &pb.Change_Create{Create: encoded}}
	})
}

// Update stores an object that was read before, and sets its new version. It fails with
// [ErrConflict] if the object was changed since.
//
// Fields that a newer manager has stored, and that S does not have, are kept. Where that is not
// possible, as in the items of a list that has changed, the update is rejected.
func (k Kind[S]) Update(ctx context.Context, store Store, object *Object[S]) error {
	return k.write(ctx, store, object, func(encoded *pb.StateObject) *Change {
		return &Change{Change: &pb.Change_Update{Update: encoded}}
	})
}

func (k Kind[S]) write(
	ctx context.Context, store Store, object *Object[S], change func(*pb.StateObject) *Change,
) error {
	spec, err := encodeSpec(object.Spec, object.stored)
	if err != nil {
		return rejected("%s %s: %w", k.Name, object.Name, err)
	}

	response, err := store.batch(ctx, change(&pb.StateObject{
		Key:     k.Ref(object.ID),
		Name:    object.Name,
		Labels:  object.Labels,
		Refs:    object.Refs,
		Spec:    spec,
		Version: object.Version,
	}))
	if err != nil {
		return err
	}
	object.Version, object.stored = response.Changed[0].GetObject().GetVersion(), spec
	return nil
}

// Delete deletes an object that was read before. It fails with [ErrConflict] if the object was
// changed since, and with the reason "InUse" if another one refers to it.
func (k Kind[S]) Delete(ctx context.Context, store Store, object *Object[S]) error {
	deletion := &pb.ObjectDeletion{Key: k.Ref(object.ID), Version: object.Version}
	_, err := store.batch(ctx, &Change{Change: &pb.Change_Delete{Delete: deletion}})
	return err
}

// SetStatus replaces the status of an object, whatever its version. It has at most 128 KiB. The
// cache of another controller shows it only with the next change of the object, and not if that
// controller has set the status itself in its term. So give each status a single writer.
func (k Kind[S]) SetStatus(ctx context.Context, store Store, id string, status []byte) error {
	return store.setStatus(ctx, &pb.SetObjectStatusRequest{Key: k.Ref(id), Status: slices.Clone(status)})
}

func (k Kind[S]) decode(stored *pb.StateObject) (*Object[S], error) {
	object := &Object[S]{
		ID:      stored.Key.GetId(),
		Name:    stored.Name,
		Labels:  maps.Clone(stored.Labels),
		Refs:    slices.Clone(stored.Refs),
		Status:  slices.Clone(stored.Status),
		Version: stored.Version,
		stored:  stored.Spec,
	}

	var err error
	if stored.Unreadable != pb.Unreadable_UNREADABLE_UNSPECIFIED {
		err = fmt.Errorf("it can't be read: %v", stored.Unreadable)
	} else if raw, isRaw := any(&object.Spec).(*[]byte); isRaw {
		*raw = slices.Clone(stored.Spec)
	} else {
		err = json.Unmarshal(stored.Spec, &object.Spec)
	}
	if err != nil {
		return nil, fmt.Errorf("%w of the %s %s: %w", ErrInvalidSpec, k.Name, stored.Name, err)
	}
	return object, nil
}
