//! What `save` stores, for types that know only a part of the stored spec.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt::Debug;

use proptest::collection::{btree_map, hash_set, vec};
use proptest::prelude::*;
use serde::Deserialize;
use serde_json::Value;

use super::*;

#[derive(Serialize, Deserialize)]
struct Old {
    #[serde(alias = "former")]
    n: u8,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    list: Vec<Old>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    map: BTreeMap<String, u8>,
}

#[track_caller]
fn check(stored: &'static str, new: &str, expected: Option<&str>) {
    let encoded = encode(&serde_json::from_str::<Old>(new).unwrap(), &stored.into()).ok();
    let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap();
    assert_eq!(encoded.map(|json| parse(&json)), expected.map(|json| parse(json.as_bytes())));
}

/// The type in the table of cases. The Go test declares the same one.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Service {
    image: String,
    #[serde(skip_serializing_if = "Resources::is_empty")]
    resources: Resources,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Resources>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sidecars: Vec<Resources>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    zones: BTreeMap<String, Resources>,
}

#[derive(Default, Serialize, Deserialize)]
struct Resources {
    #[serde(skip_serializing_if = "Option::is_none")]
    cpu: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<Policy>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
enum Policy {
    Shared,
    #[serde(other)]
    Unknown,
}

impl Resources {
    fn is_empty(&self) -> bool {
        self.cpu.is_none() && self.policy.is_none()
    }
}

#[test]
fn an_unknown_field_is_kept_or_the_change_is_refused() {
    let cases = include_str!("../../testdata/unknown_fields.json");
    for case in serde_json::from_str::<Vec<Value>>(cases).unwrap() {
        let new = Service::deserialize(&case["new"]).unwrap();
        let encoded = encode(&new, &case["stored"].to_string().into());

        let result = encoded.map_or(Value::Null, |json| serde_json::from_slice(&json).unwrap());
        assert_eq!(result, case["expected"], "{}", case["case"]);
    }
}

#[test]
fn a_spec_that_cannot_be_decoded_keeps_its_other_fields() {
    check(r#"{"n":"wrong","x":7}"#, r#"{"n":2}"#, Some(r#"{"n":2,"x":7}"#));
}

#[test]
fn what_the_type_knows_can_be_removed() {
    check(
        r#"{"n":1,"map":{"a":1,"b":2}}"#,
        r#"{"n":1,"map":{"a":1}}"#,
        Some(r#"{"n":1,"map":{"a":1}}"#),
    );
    check(r#"{"former":1}"#, r#"{"n":2}"#, Some(r#"{"n":2}"#));
    check("no JSON", r#"{"n":2}"#, Some(r#"{"n":2}"#));
}

#[test]
fn tagged_and_flattened_types_lose_no_unknown_field() {
    #[derive(Serialize, Deserialize)]
    struct Spec {
        #[serde(flatten)]
        base: Old,
        #[serde(default)]
        hooks: BTreeMap<String, Tagged>,
    }
    let save = |stored: &'static str, new: &str| {
        let saved = encode(&serde_json::from_str::<Spec>(new).unwrap(), &stored.into());
        saved.map(|json| String::from_utf8(json.into()).unwrap())
    };

    let with_alias = r#"{"former":1,"quota":0}"#;
    assert_eq!(save(with_alias, r#"{"n":1}"#).unwrap(), r#"{"hooks":{},"n":1,"quota":0}"#);

    let hooks = r#"{"n":1,"hooks":{"a":{"type":"Empty","x":1},"b":{"type":"Empty","x":2}}}"#;
    let error = save(hooks, r#"{"n":1,"hooks":{"b":{"type":"Empty"}}}"#).unwrap_err();
    assert!(error.contains("field hooks.a.x"), "{error}");

    let items = r#"{"n":1,"list":[{"n":1,"public":false}]}"#;
    save(items, r#"{"n":1,"list":[{"n":2}]}"#).unwrap_err();
}

#[test]
fn an_item_with_an_alias_or_an_omitted_default_can_be_changed() {
    check(
        r#"{"n":1,"x":7,"list":[{"former":1,"map":{}}]}"#,
        r#"{"n":1,"list":[{"n":2}]}"#,
        Some(r#"{"n":1,"x":7,"list":[{"n":2}]}"#),
    );
}

#[test]
fn only_equal_json_is_not_written() {
    #[derive(Serialize, Deserialize)]
    struct New {
        #[serde(alias = "former")]
        n: u8,
        #[serde(default)]
        team: String,
    }
    let save = |stored: &'static str| {
        encode(&serde_json::from_str::<New>(stored).unwrap(), &stored.into()).unwrap()
    };

    assert_eq!(save(r#"{"n":1}"#), r#"{"n":1,"team":""}"#);
    assert_eq!(save(r#"{"former":1,"team":"a"}"#), r#"{"n":1,"team":"a"}"#);
    let equal = r#"{ "x": 7, "team": "a", "n": 1 }"#;
    assert_eq!(save(equal), equal);
}

#[test]
fn an_item_of_a_set_of_tagged_enums_keeps_its_fields() {
    #[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
    #[serde(tag = "t")]
    enum Port {
        Tcp { n: u8 },
    }
    let stored = Bytes::from(r#"[{"t":"Tcp","n":2,"x":7},{"t":"Tcp","n":1}]"#);
    let save = |ports: [u8; 2]| encode(&BTreeSet::from(ports.map(|n| Port::Tcp { n })), &stored);
    assert_eq!(serde_json::from_slice::<Value>(&save([2, 3]).unwrap()).unwrap()[0]["x"], 7);
    save([1, 3]).unwrap_err();
}

#[test]
fn large_numbers_are_compared_and_kept_exactly() {
    #[derive(Serialize, Deserialize)]
    struct Pool {
        next: u128,
    }
    let first = 1 << 100;
    let stored = format!(r#"{{"last":{},"next":{first}}}"#, u128::MAX);

    let saved = encode(&Pool { next: first + 1 }, &stored.into()).unwrap();
    assert_eq!(saved, format!(r#"{{"last":{},"next":{}}}"#, u128::MAX, first + 1));
}

#[test]
fn newer_variants_in_a_set_are_kept_although_the_type_sees_only_one() {
    let stored = Bytes::from(r#"["Pinned","Shared","Spot"]"#);
    let save = |policies: &[Policy]| {
        let saved = encode(&policies.iter().cloned().collect::<HashSet<_>>(), &stored).unwrap();
        serde_json::from_slice::<BTreeSet<String>>(&saved).unwrap()
    };

    assert_eq!(save(&[Policy::Unknown]), ["Pinned", "Spot"].map(String::from).into());
    assert_eq!(save(&[Policy::Shared]), ["Shared"].map(String::from).into());
}

#[test]
fn a_new_order_is_a_change_for_a_list_but_not_for_a_set() {
    let stored = Bytes::from("[[1,2],[1,2],[1,2,3,4,5,6]]");
    for _ in 0..50 {
        let (list, sets) = (vec![1, 2], [HashSet::from([1, 2]), HashSet::from_iter(1..=6)]);
        let [small, large] = sets;
        assert_eq!(encode(&(list, small.clone(), large.clone()), &stored).unwrap(), stored);
        assert!(encode(&(vec![2, 1], small, large), &stored).unwrap().starts_with(b"[[2,1],"));
    }
}

#[test]
fn a_value_that_could_not_be_read_back_is_refused() {
    let error = encode(&vec![f64::NAN], &Bytes::new()).unwrap_err();
    assert!(error.contains("can't read it back"), "{error}");
}

/// A recursive type that uses most of serde's data model.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Shape {
    Unit,
    Signed(i128),
    Unsigned(u128),
    Float(f32),
    Text(String),
    Policy(Policy),
    Tagged(Tagged),
    Set(HashSet<u8>),
    List(Vec<Shape>),
    Map(BTreeMap<u8, Shape>),
    Struct {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        optional: Option<Box<Shape>>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        list: Vec<Shape>,
    },
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Empty,
    Number { value: u64 },
    Text { value: String },
}

/// Draws from few distinct values, so that two shapes often have parts in common.
fn shapes() -> impl Strategy<Value = Shape> {
    let leaves = prop_oneof![
        Just(Shape::Unit),
        (0..3_i128).prop_map(|low| Shape::Signed(i128::MIN + low)),
        (0..3_u128).prop_map(|low| Shape::Unsigned(u128::MAX - low)),
        (0..3_u8).prop_map(|tenths| Shape::Float(f32::from(tenths) / 10.0)),
        "[a\"\u{e9}]?".prop_map(Shape::Text),
        prop_oneof![Just(Policy::Shared), Just(Policy::Unknown)].prop_map(Shape::Policy),
        Just(Shape::Tagged(Tagged::Empty)),
        (0..2_u64).prop_map(|low| Shape::Tagged(Tagged::Number { value: u64::MAX - low })),
        "a?".prop_map(|value| Shape::Tagged(Tagged::Text { value })),
        hash_set(0..3_u8, 0..3).prop_map(Shape::Set),
    ];
    leaves.prop_recursive(3, 12, 3, |inner| {
        let fields = (proptest::option::of(inner.clone()), vec(inner.clone(), 0..3));
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Shape::List),
            btree_map(0..2_u8, inner, 0..2).prop_map(Shape::Map),
            fields.prop_map(|(optional, list)| Shape::Struct {
                optional: optional.map(Box::new),
                list
            }),
        ]
    })
}

/// Saves the `values` one after another. The stored spec has a field that their type lacks.
fn check_saves<T: Serialize + DeserializeOwned + PartialEq + Debug>(values: Vec<T>) {
    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Spec<T> {
        value: T,
    }

    let mut stored = Bytes::from(r#"{"newer":0.10000000000000000001}"#);
    for value in values {
        let spec = Spec { value };
        stored = encode(&spec, &stored).unwrap();

        let read: Spec<T> = serde_json::from_slice(&stored).unwrap();
        assert_eq!(read, spec);
        assert!(stored.starts_with(br#"{"newer":0.10000000000000000001,"#), "{stored:?}");
        assert_eq!(encode(&read, &stored).unwrap(), stored, "an unchanged value is written");
    }
}

proptest! {
    #[test]
    fn whatever_is_saved_is_read_back(values in vec(vec(shapes(), 0..3), 1..6)) {
        check_saves(values);
    }

    /// By default, `serde_json` may read the last digit of an `f64` differently.
    #[test]
    fn floats_are_never_refused(kept in proptest::num::f64::NORMAL, new in proptest::num::f64::NORMAL) {
        let stored = Bytes::from(serde_json::to_vec(&(kept, 0.0)).unwrap());
        let (read, _): (f64, f64) = serde_json::from_slice(&stored).unwrap();
        assert_eq!(encode(&(read, new), &stored).unwrap(), serde_json::to_vec(&(kept, new)).unwrap());
    }
}
