//! Tests of tables that exceed the maps.

use super::*;

#[test]
fn a_service_without_room_keeps_what_it_had_and_the_others_do_not_wait() {
    let capacity = Capacity {
        slots: 2,
        ..CAPACITY
    };
    let mut planner = planner(capacity);
    let one = table(vec![backend(0, BackendState::Ready)]);
    let before = plan(&one, &mut planner, NOW).unwrap();
    let mut full = table((0..3).map(|i| backend(i, BackendState::Ready)).collect());
    let mut other = full.services[0].clone();
    other.number = 6;
    other.name = "default/shop/other".into();
    other.vips[0].addr6 = "fd12:3456:789a:1000:0:6::".parse().unwrap();
    other.vips[0].addr4 = Some(Ipv4Addr::new(10, 24, 0, 6));
    other.backends = vec![backend(7, BackendState::Ready)];
    full.services.push(other);
    let error = plan(&full, &mut planner, NOW).unwrap_err().to_string();
    assert!(
        error.contains("default/shop/web") && error.contains("--slots"),
        "{error}"
    );
    assert_eq!(vip_of(planner.have()), vip_of(&before));
    assert_eq!(planner.have().vips.len(), 8, "the other is served");

    full.services[0].backends.truncate(1);
    assert_eq!(
        plan(&full, &mut planner, NOW).map(|state| vip_of(&state)),
        Ok(vip_of(&before))
    );
}

#[test]
fn a_table_with_more_ports_than_there_is_room_for_names_the_option() {
    let capacity = Capacity {
        vips: 3,
        ..CAPACITY
    };
    let full = table(vec![backend(0, BackendState::Ready)]);
    let error = plan(&full, &mut planner(capacity), NOW).unwrap_err();
    assert!(error.to_string().contains("--vips"), "{error}");
}
