// Tests the storage layer of kube-apiserver. No change may be lost or reported twice, whatever
// happens to the members. The checks are repeated until the program is killed.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"path"
	"slices"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/cacher"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"
)

const (
	roundTimeout = 50 * time.Second
	retryPause   = 100 * time.Millisecond
	// Objects that a round creates. It deletes half of them.
	objects  = 10
	pageSize = 3
	// The lifetime of an expiring event, in seconds.
	ttl = 2
)

func newEvent() runtime.Object     { return &corev1.Event{} }
func newEventList() runtime.Object { return &corev1.EventList{} }

func attributes(object runtime.Object) (labels.Set, fields.Set, error) {
	event := object.(*corev1.Event)
	return event.Labels, fields.Set{"metadata.name": event.Name}, nil
}

func key(object runtime.Object) (string, error) {
	return "/events/" + object.(*corev1.Event).Name, nil
}

// nameOfKey returns the name of the object that a key holds. The objects have no namespace.
func nameOfKey(key string) (name, namespace string, err error) {
	return path.Base(key), "", nil
}

type lister interface {
	GetList(context.Context, string, storage.ListOptions, runtime.Object) error
}

type test struct {
	events storage.Interface
	// Contains all events, as in kube-apiserver. A watch keeps it current.
	cache *cacher.Cacher
	// Another resource. Its changes are not reported to the cache.
	other storage.Interface
	watch watch.Interface
	// The revision of the last event.
	revision string
	// The objects that exist, in the order of their names.
	names []string
}

func start() (*test, error) {
	scheme := runtime.NewScheme()
	if err := corev1.AddToScheme(scheme); err != nil {
		return nil, err
	}
	codecs, version := serializer.NewCodecFactory(scheme), corev1.SchemeGroupVersion
	stored, _ := runtime.SerializerInfoForMediaType(codecs.SupportedMediaTypes(), runtime.ContentTypeProtobuf)
	codec := codecs.CodecForVersions(stored.Serializer, codecs.UniversalDeserializer(), version, version)
	config := storagebackend.NewDefaultConfig("/registry", codec)
	config.Transport.TrustedCAFile = os.Getenv("CA")
	config.Transport.CertFile = os.Getenv("CERT")
	config.Transport.KeyFile = os.Getenv("KEY")
	for _, endpoint := range strings.Split(os.Getenv("ENDPOINTS"), ",") {
		config.Transport.ServerList = append(config.Transport.ServerList, "https://"+endpoint)
	}
	resource := config.ForResource(corev1.Resource("events"))
	events, _, err := factory.Create(*resource, newEvent, newEventList, nameOfKey, "/events")
	if err != nil {
		return nil, err
	}
	other, _, err := factory.Create(*resource, newEvent, newEventList, nameOfKey, "/other")
	if err != nil {
		return nil, err
	}
	cache, err := cacher.NewCacherFromConfig(cacher.Config{
		Storage: events, Versioner: events.Versioner(), GroupResource: resource.GroupResource,
		EventsHistoryWindow: resource.EventsHistoryWindow, ResourcePrefix: "/events", KeyFunc: key,
		GetAttrsFunc: attributes, NewFunc: newEvent, NewListFunc: newEventList, Codec: codec,
	})
	return &test{events: events, cache: cache, other: other}, err
}

// answer repeats a request while no member answers it, as clients of kube-apiserver do. It returns
// whether it did so: an earlier attempt may have been carried out.
func answer(ctx context.Context, request func() error) (bool, error) {
	for repeated := false; ; repeated = true {
		err := request()
		var final *storage.StorageError
		if err == nil || errors.As(err, &final) || ctx.Err() != nil {
			return repeated, err
		}
		log.Printf("repeated: %v", err)
		time.Sleep(retryPause)
	}
}

func create(ctx context.Context, to storage.Interface, key string, ttl uint64) error {
	name := path.Base(key)
	event := &corev1.Event{ObjectMeta: metav1.ObjectMeta{Name: name, UID: types.UID(name)}}
	repeated, err := answer(ctx, func() error { return to.Create(ctx, key, event, nil, ttl) })
	if repeated && storage.IsExist(err) {
		return nil
	}
	return err
}

// remove deletes an object, first with a precondition that it does not fulfill.
func (t *test) remove(ctx context.Context, event *corev1.Event) error {
	request := func(uid types.UID) func() error {
		conditions := &storage.Preconditions{UID: &uid, ResourceVersion: &event.ResourceVersion}
		return func() error {
			return t.events.Delete(ctx, "/events/"+event.Name, newEvent(), conditions,
				storage.ValidateAllObjectFunc, nil, storage.DeleteOptions{})
		}
	}
	if _, err := answer(ctx, request("other")); !storage.IsInvalidObj(err) {
		return fmt.Errorf("a precondition was ignored: %v", err)
	}
	repeated, err := answer(ctx, request(event.UID))
	if repeated && storage.IsNotFound(err) {
		return nil
	}
	return err
}

// next returns the next event. A watch that fails continues after the last one.
func (t *test) next(ctx context.Context) (watch.Event, error) {
	for ctx.Err() == nil {
		if t.watch == nil {
			options := storage.ListOptions{
				ResourceVersion: t.revision, Predicate: storage.Everything, Recursive: true,
			}
			var err error
			if t.watch, err = t.events.Watch(context.Background(), "/events", options); err != nil {
				return watch.Event{}, err
			}
		}
		select {
		case event, open := <-t.watch.ResultChan():
			if open && event.Type != watch.Error {
				t.revision = event.Object.(*corev1.Event).ResourceVersion
				// A bookmark contains only the revision.
				if event.Type == watch.Bookmark {
					continue
				}
				return event, nil
			}
			log.Printf("the watch has failed: %v", apierrors.FromObject(event.Object))
			t.watch.Stop()
			t.watch = nil
			time.Sleep(retryPause)
		case <-ctx.Done():
		}
	}
	return watch.Event{}, ctx.Err()
}

// expect checks that the next event is this one, and returns its object.
func (t *test) expect(ctx context.Context, change watch.EventType, name string) (*corev1.Event, error) {
	event, err := t.next(ctx)
	if err != nil {
		return nil, fmt.Errorf("the watch does not report: %s %s: %w", change, name, err)
	}
	object := event.Object.(*corev1.Event)
	if event.Type != change || object.Name != name {
		return nil, fmt.Errorf("the watch reports: %s %s; expected: %s %s", event.Type, object.Name, change, name)
	}
	return object, nil
}

// page requests one page of a list. It returns the names in it, and where the next one begins.
func page(ctx context.Context, from lister, limit int64, next string) ([]string, string, error) {
	options := storage.ListOptions{Predicate: storage.Everything, Recursive: true}
	options.Predicate.Limit, options.Predicate.Continue = limit, next
	var list *corev1.EventList
	_, err := answer(ctx, func() error {
		list = &corev1.EventList{}
		return from.GetList(ctx, "/events", options, list)
	})
	var names []string
	for _, event := range list.Items {
		names = append(names, event.Name)
	}
	return names, list.Continue, err
}

// checkObjects creates objects, lists all in pages, and deletes some of the new ones.
func (t *test) checkObjects(ctx context.Context, round int) error {
	var created []*corev1.Event
	expected := slices.Clone(t.names)
	for i := range objects {
		name := fmt.Sprintf("%04d-%d", round, i)
		if err := create(ctx, t.events, "/events/"+name, 0); err != nil {
			return err
		}
		event, err := t.expect(ctx, watch.Added, name)
		if err != nil {
			return err
		}
		created, expected = append(created, event), append(expected, name)
	}
	names, next, err := page(ctx, t.events, pageSize, "")
	if err != nil {
		return err
	}
	// The other pages still contain the objects that are deleted now.
	for _, event := range created[:objects/2] {
		if err := t.remove(ctx, event); err != nil {
			return err
		}
		if _, err := t.expect(ctx, watch.Deleted, event.Name); err != nil {
			return err
		}
	}
	for next != "" {
		var more []string
		if more, next, err = page(ctx, t.events, pageSize, next); err != nil {
			return err
		}
		names = append(names, more...)
	}
	if !slices.Equal(names, expected) {
		return fmt.Errorf("the pages contain %v; expected: %v", names, expected)
	}
	t.names = append(t.names, expected[len(t.names)+objects/2:]...)
	return nil
}

// checkCache lists all objects from the cache.
func (t *test) checkCache(ctx context.Context, round int) error {
	// The cache waits for this revision, which only a progress notification can report.
	if err := create(ctx, t.other, fmt.Sprintf("/other/%04d", round), 0); err != nil {
		return err
	}
	names, _, err := page(ctx, t.cache, 0, "")
	if err == nil && !slices.Equal(names, t.names) {
		err = fmt.Errorf("the cache contains %v; expected: %v", names, t.names)
	}
	return err
}

func (t *test) checkExpiry(ctx context.Context) error {
	began := time.Now()
	if err := create(ctx, t.events, "/events/expiring", ttl); err != nil {
		return err
	}
	if _, err := t.expect(ctx, watch.Added, "expiring"); err != nil {
		return err
	}
	_, err := t.expect(ctx, watch.Deleted, "expiring")
	if lived := time.Since(began); err == nil && lived < ttl*time.Second {
		err = fmt.Errorf("an event has expired after %v", lived)
	}
	return err
}

func (t *test) round(number int) error {
	ctx, cancel := context.WithTimeout(context.Background(), roundTimeout)
	defer cancel()
	if err := t.checkObjects(ctx, number); err != nil {
		return err
	}
	if err := t.checkCache(ctx, number); err != nil {
		return err
	}
	return t.checkExpiry(ctx)
}

func main() {
	test, err := start()
	if err != nil {
		log.Fatal(err)
	}
	for number := 0; ; number++ {
		if err := test.round(number); err != nil {
			log.Fatalf("round %d: %v", number, err)
		}
		log.Printf("completed round %d", number)
	}
}
