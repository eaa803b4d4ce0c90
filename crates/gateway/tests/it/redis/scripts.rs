//! Lua scripts: their replies, their transaction, and the sandbox.
#![cfg(feature = "scripts")]

use futures_util::future::join_all;

use super::{check, start};
use crate::{fixture::within_timeout, redis_client::Redis};

#[tokio::test]
async fn script_calls_commands_and_libraries() {
    let (_cluster, _served, mut redis) = start().await;
    let digest = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    check(&mut redis, &format!(r#"
        evalsha {digest} 0 => -NOSCRIPT ...
        script load "return 1" => ${digest}
        evalsha {digest} 0 => :1
        eval "return (" 0 => -ERR Error compiling script ...
        eval "return {{KEYS[1], ARGV[1], 2.9, true, false, {{ok='fine'}}, nil, 1}}" 1 k v => *6 $k $v :2 :1 $-1 +fine
        eval "redis.call('set', 'a', 1e15); return redis.call('incr', 'a')" 0 => :1000000000000001
        eval "return cjson.encode(cjson.decode(ARGV[1]))" 0 '{{"a":[1,2.5,null]}}' => ${{\"a\":[1,2.5,null]}}
        eval "return bit.tohex(bit.bor(bit.lshift(1, 31), 2, 4))" 0 => $80000006
        eval "return {{string.match('id:12:34', '(%a+):(%d+):(%d+)')}}" 0 => *3 $id $12 $34
        eval "local t = {{2, 3}}; table.insert(t, 2, 1); table.sort(t); return t" 0 => *3 :1 :2 :3
        eval "return {{('a.b'):gsub('%.', '-'), ('a.b'):find('.', 1, true)}}" 0 => *3 $a-b :2 :2
        eval "return redis.pcall('nosuch').err ~= nil" 0 => :1
        eval "return redis.error_reply('NO\\r\\n+OK way')" 0 => -NO  +OK way
        eval "redis.call('set', 'b', 'x'); redis.call('incr', 'b')" 0 => -ERR value is not an integer ...
        get b => $x
        eval "return redis.call('flushall')" 0 => -ERR This Redis command is not allowed ...
        eval "redis.call('del', 'b'); return redis.call('keys', '*')" 0 => -ERR a listing would miss ...
        eval "return redis.call('del', unpack(redis.call('keys', '*')))" 0 => :1
        script flush => +OK
        script exists {digest} => *1 :0"#)).await;
}

#[tokio::test]
async fn script_cannot_escape_its_limits_and_then_writes_nothing() {
    let (_cluster, _served, mut redis) = start().await;
    let endless = "function() while true do end end";
    for (body, limit) in [
        ("while true do end".to_owned(), "instructions"),
        (format!("while true do pcall({endless}) end"), "instructions"),
        (format!("xpcall({endless}, {endless})"), "instructions"),
        ("local s = 'x'; while true do s = s .. s end".to_owned(), "memory"),
        ("pcall(string.rep, 'x', 1e8)".to_owned(), "memory"),
        ("local t = {}; t[1] = t; return t".to_owned(), "too deep"),
        ("local t = {}; for i = 1, 30 do t = {t, t} end; return t".to_owned(), "too large"),
        ("for i = 1, 2000 do redis.pcall('set', i, 1) end".to_owned(), "split it"),
    ] {
        let reply = redis.call(&format!("eval \"redis.call('set', 'a', 1); {body}\" 0")).await;
        assert!(reply.starts_with("-ERR not applied") && reply.contains(limit), "{body}: {reply}");
        assert_eq!(redis.call("dbsize").await, ":0", "{body}");
    }
}

#[tokio::test]
async fn script_reaches_no_loader_file_or_unbounded_builtin() {
    let (_cluster, _served, mut redis) = start().await;
    let hidden = "load loadstring loadfile dofile require os io debug coroutine newproxy getfenv \
                  setfenv collectgarbage print package host";
    let reads = hidden.split(' ').map(|name| (format!("return {name}"), "nonexistent global"));
    let calls = [
        ("return string.find(('a'):rep(2e5), ('a?'):rep(2e5))", "too long"),
        ("return ('a'):rep(1e3):match(('.*'):rep(20) .. 'b')", "too long"),
        ("return ('a'):rep(200):find('%b[x' .. ('a*'):rep(20) .. ']')", "too long"),
        ("math.abs = function() return 0 end; return unpack({}, 0, 2147483647)", "too many"),
        ("return ('a'):rep(1e6):gsub('', ('%0'):rep(1e6))", "too long"),
        ("return ('a'):rep(4e4):find('[' .. ('b'):rep(500) .. 'a]*x')", "too long"),
        ("local t = {}; for i = 1, 1e5 do t[i] = 1 end; table.sort(t)", "instructions"),
        ("table.insert({}, -2e9, 1)", "out of bounds"),
        ("local t = {}; t.t = t; return cjson.encode(t)", "too deep"),
        ("local function f() return 1 + f() end; f()", "stack overflow"),
    ];
    for (script, cause) in reads.chain(calls.map(|(script, cause)| (script.to_owned(), cause))) {
        let reply = redis.call(&format!("eval \"{script}\" 0")).await;
        assert!(reply.starts_with("-ERR") && reply.contains(cause), "{script}: {reply}");
    }
    assert!(redis.call("eval \x1bLuaQ 0").await.contains("binary chunk"));
}

#[tokio::test]
async fn concurrent_scripts_are_atomic() {
    let (_cluster, served, mut redis) = start().await;
    let transfer = "eval \"local a, b = redis.call('get', KEYS[1]), redis.call('get', 'b')
                    redis.call('mset', KEYS[1], a - 1, 'b', b + 1); return a + b\" 1 a";
    redis.call("mset a 100 b 0").await;
    let clients = join_all((0..8).map(async |_| {
        let (mut redis, mut done) = (Redis::connect(served.redis).await, 0);
        while done < 10 {
            let reply = redis.call(transfer).await;
            assert!(reply == ":100" || reply.starts_with("-TRYAGAIN"), "{reply}");
            done += usize::from(reply == ":100");
        }
    }));
    within_timeout(clients).await;
    assert_eq!(redis.call("mget a b").await, "*2 $20 $80");
}
