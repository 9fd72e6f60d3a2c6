use super::*;

fn parse(text: &str) -> Result<VolumeOptions, OptionError> {
    let pairs = text.split(',').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let given: BTreeMap<String, String> = pairs.map(|(k, v)| (k.into(), v.into())).collect();
    parse_options(&with_plain_names(&given)?)
}

#[test]
fn options_are_understood() {
    assert_eq!(parse("").unwrap(), VolumeOptions::default());
    let options = parse("size=10G,uid=33,gid=44,mode=0750,path=/data/web/,replicas=3,keep").unwrap();
    assert_eq!(options.limits.bytes, 10 << 30);
    assert_eq!(
        (options.uid, options.gid, options.mode),
        (Some(33), Some(44), Some(0o750))
    );
    assert_eq!(options.path, "data/web");
    assert_eq!((options.replicas, options.keep), (Some(3), true));
    assert_eq!(parse("size=none,inodes=None,keep=False"), parse(""));
    let typed = parse("Size =1.5 GB # db,UID=root,gid=root,mode='750' ,keep=True").unwrap();
    assert_eq!(typed, parse("size=1536M,uid=0,gid=0,mode=0750,keep").unwrap());
}

#[test]
fn a_small_size_needs_a_unit() {
    let bytes = |size| parse(&format!("size={size}")).map(|options| options.limits.bytes);
    assert_eq!(["20B", "4096", "none"].map(bytes), [20, 4096, 0].map(Ok));
    for size in ["20", "4095"] {
        assert!(
            bytes(size)
                .unwrap_err()
                .to_string()
                .contains(&format!("did you mean {size}G?"))
        );
    }
}

#[test]
fn limits_can_be_taken_away() {
    let change = |name: &str, value: &str| parse_change(&BTreeMap::from([(name.into(), value.into())]));
    assert_eq!(change("size", "none").unwrap().bytes, Some(0));
    assert_eq!(change("size", "1G").unwrap().bytes, Some(1 << 30));
    assert_eq!(change("keep", "false").unwrap().keep, Some(false));
    assert!(change("size", "0").is_err());
    assert!(
        change("uid", "1")
            .unwrap_err()
            .to_string()
            .contains("size, inodes and keep")
    );
}

#[test]
fn what_makes_no_sense_is_refused_with_what_there_is() {
    let unknown = parse("sise=10G").unwrap_err().to_string();
    assert!(
        OPTIONS.iter().all(|(name, _)| unknown.contains(name)),
        "{unknown}"
    );
    for wrong in [
        "size=0",
        "size=",
        "size=G",
        "size=20 # GB",
        "size=1G,Size=2G",
        "size=-1",
        "size=1.500G",
        "size=10X",
        "size=99999999999T",
        "uid=no such user",
        "uid=-1",
        "mode=0999",
        "mode=10000",
        "mode=rwx",
        "mode=+7",
        "path=",
        "path=/",
        "path=a/../b",
        "path=a//b",
        "path=.snapshots/v",
        "replicas=all",
        "keep=perhaps",
        "inodes=0",
    ] {
        let error = parse(wrong).unwrap_err().to_string();
        let name = wrong.split('=').next().unwrap();
        assert!(error.contains(name) || error.contains("size"), "{wrong}: {error}");
    }
}

#[test]
fn only_the_directory_of_the_snapshots_is_reserved() {
    for path in [".snapshots", "/.snapshots/web"] {
        assert_eq!(parse_path(path), Err(OptionError::ReservedPath(path.into())));
    }
    for path in [".snapshots-old", "data/.snapshots"] {
        assert_eq!(parse_path(path).unwrap(), path);
    }
}

#[test]
fn a_number_of_inodes_is_not_called_a_size() {
    let error = parse("inodes=0").unwrap_err().to_string();
    assert!(!error.contains("size"), "{error}");
}
